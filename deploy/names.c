/* Name look-ups of the static program; link.args links this file into it.
 *
 * glibc reads in /etc/nsswitch.conf which shared libraries know names, and loads them into a static
 * program, too. They bring another glibc along, and the program dies: seen with libnss-myhostname of
 * Debian 13. What everybody needs, /etc/hosts and DNS, is part of the program itself. */
#include <netdb.h>
#include <nss.h>
#include <strings.h>

int __real_getaddrinfo(const char *, const char *, const struct addrinfo *, struct addrinfo **);
int __wrap_getaddrinfo(const char *, const char *, const struct addrinfo *, struct addrinfo **);

__attribute__((constructor)) static void look_up_without_libraries(void) {
    __nss_configure_lookup("hosts", "files dns");
}

/* A container may have no /etc/hosts; localhost is the loopback interface all the same (RFC 6761). */
int __wrap_getaddrinfo(const char *host, const char *service, const struct addrinfo *hints,
                       struct addrinfo **found) {
    int error = __real_getaddrinfo(host, service, hints, found);
    if (error && host && strcasecmp(host, "localhost") == 0)
        return __real_getaddrinfo("127.0.0.1", service, hints, found);
    return error;
}
