//! The subset of HTTP/1.1 that scrapers and health checks need: parses the head of a GET or HEAD
//! request and encodes a complete response.
//!
//! This module does no I/O. Sources: RFC 9112, and RFC 9110 section 9.3.2 for HEAD.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use millrace_sasl::Secret;

use super::hosts::AllowedHosts;

/// The paths that are open to all, because service managers and orchestrators poll them.
const HEALTH_CHECKS: [&str; 4] = ["/healthz", "/readyz", "/caughtup", "/insync"];
/// This health check is open too, but it waits for the other nodes.
const FAILOVER_CHECK: &str = "/failover";
/// The path of the metrics.
pub(super) const METRICS: &str = "/metrics";
/// The maximum size of a request head.
pub(super) const HEAD_BYTES_MAX: usize = 8 << 10;
/// The maximum number of header fields in a request.
const FIELDS_MAX: usize = 64;

/// Whether a path is that of a health check.
pub(super) fn is_health_check(path: &str) -> bool {
    HEALTH_CHECKS.contains(&path) || path == FAILOVER_CHECK
}

/// What a request needs for any path other than a health check.
#[derive(Debug, Default)]
pub(super) struct Access {
    pub password: Option<Secret>,
    pub hosts: AllowedHosts,
    /// Whether other hosts can reach the port. Their scrapers may know the node by any name.
    pub is_exposed: bool,
}

/// The result of parsing the bytes received so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Head {
    /// The head is incomplete.
    Partial,
    /// A GET request for this path and query string.
    Get(String),
    /// A HEAD request for this path.
    Bodyless(String),
    /// The path requires a password, and the request lacks the correct one.
    Unauthorized,
    /// The `Host` header is not allowed.
    ForeignHost,
    /// The method is neither GET nor HEAD.
    Method,
    /// The bytes are not an HTTP request.
    Malformed,
    /// The head exceeds [`HEAD_BYTES_MAX`] or has too many fields.
    TooLarge,
}

impl Head {
    /// Parses the bytes received so far.
    pub(super) fn read(bytes: &[u8], access: &Access) -> Self {
        let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
        let mut request = httparse::Request::new(&mut fields);
        match request.parse(bytes) {
            Ok(httparse::Status::Partial) => Self::Partial,
            Ok(httparse::Status::Complete(_)) => Self::of_complete(&request, access),
            Err(httparse::Error::TooManyHeaders) => Self::TooLarge,
            Err(_) => Self::Malformed,
        }
    }

    /// Classifies a fully parsed request. Health checks skip the host and password checks.
    fn of_complete(request: &httparse::Request<'_, '_>, access: &Access) -> Self {
        let target = request.path.and_then(|path| path.split('#').next()).unwrap_or_default();
        let path = target.split('?').next().unwrap_or_default();

        let is_protected = !is_health_check(path);
        // Browsers send this field, and a script cannot remove it.
        let is_browser =
            request.headers.iter().any(|field| field.name.eq_ignore_ascii_case("accept-language"));
        let is_scrape = access.is_exposed && path == METRICS && !is_browser;

        // A request without the header is not a browser's.
        let mut hosts =
            request.headers.iter().filter(|field| field.name.eq_ignore_ascii_case("host"));
        if is_protected && !is_scrape && !hosts.all(|field| access.hosts.accepts(field.value)) {
            return Self::ForeignHost;
        }

        if is_protected && let Some(password) = &access.password {
            let mut presented = request.headers.iter().filter_map(presented_password);
            if !presented.any(|candidate| &candidate == password) {
                return Self::Unauthorized;
            }
        }

        // At `/`, a browser gets the admin page and other clients get a list of paths.
        let wants_page = path == "/" && request.headers.iter().any(accepts_html);
        let target = if wants_page { "/page" } else { target };
        match request.method {
            Some("GET") => Self::Get(target.to_owned()),
            Some("HEAD") => Self::Bodyless(target.to_owned()),
            _ => Self::Method,
        }
    }

    /// Whether the response is short and needs no work: that of a health check, or an error.
    pub(super) fn is_immediate(&self) -> bool {
        let Ok(target) = self.path() else { return true };
        target.split('?').next().is_some_and(|path| HEALTH_CHECKS.contains(&path))
    }

    /// Returns the requested path, or the error response for an invalid request.
    pub(super) fn path(&self) -> Result<&str, Reply> {
        let refuse = |status, body: &str| Err(Reply::new(status, body.to_owned()));
        match self {
            Self::Get(path) | Self::Bodyless(path) => Ok(path),
            Self::Unauthorized => refuse("401 Unauthorized", ""),
            Self::ForeignHost => refuse(
                "403 Forbidden",
                "this host name is not allowed; add it to millrace.admin.allowed.hosts\n",
            ),
            Self::Method => refuse("405 Method Not Allowed", "only GET and HEAD\n"),
            Self::Partial | Self::Malformed => refuse("400 Bad Request", "not an HTTP request\n"),
            Self::TooLarge => {
                refuse("431 Request Header Fields Too Large", "request headers too large\n")
            }
        }
    }
}

/// Extracts the password from a header field, if it has one. Sources: RFC 7617, RFC 6750.
fn presented_password(field: &httparse::Header<'_>) -> Option<Secret> {
    if !field.name.eq_ignore_ascii_case("authorization") {
        return None;
    }

    let (scheme, rest) = str::from_utf8(field.value).ok()?.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(Secret::new(rest.trim())),
        "basic" => {
            let pair = String::from_utf8(STANDARD.decode(rest.trim()).ok()?).ok()?;
            let (_user, password) = pair.split_once(':')?;
            Some(Secret::new(password))
        }
        _ => None,
    }
}

fn accepts_html(field: &httparse::Header<'_>) -> bool {
    field.name.eq_ignore_ascii_case("accept") && field.value.starts_with(b"text/html")
}

/// A complete HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reply {
    status: &'static str,
    content_type: &'static str,
    body: String,
    /// Whether the body is omitted. The headers still describe it.
    is_head: bool,
}

impl Reply {
    fn new(status: &'static str, body: String) -> Self {
        Self { status, content_type: "text/plain; charset=utf-8", body, is_head: false }
    }

    /// Returns status 200 with plain text.
    pub(super) fn text(body: String) -> Self {
        Self::new("200 OK", body)
    }

    /// Returns status 200 with the Prometheus text format 0.0.4.
    pub(super) fn metrics(body: String) -> Self {
        Self {
            content_type: "text/plain; version=0.0.4; charset=utf-8",
            ..Self::new("200 OK", body)
        }
    }

    /// Returns status 200 with JSON.
    pub(super) fn json(body: String) -> Self {
        Self { content_type: "application/json; charset=utf-8", ..Self::new("200 OK", body) }
    }

    /// Returns status 200 with HTML.
    pub(super) fn page(body: String) -> Self {
        Self { content_type: "text/html; charset=utf-8", ..Self::new("200 OK", body) }
    }

    /// Returns status 503.
    pub(super) fn unavailable(body: String) -> Self {
        Self::new("503 Service Unavailable", body)
    }

    /// Returns status 400.
    pub(super) fn bad_request(body: String) -> Self {
        Self::new("400 Bad Request", body)
    }

    /// Returns status 403.
    pub(super) fn forbidden(body: String) -> Self {
        Self::new("403 Forbidden", body)
    }

    /// Returns status 404.
    pub(super) fn not_found() -> Self {
        Self::new(
            "404 Not Found",
            "not found; try /metrics, /healthz, /readyz or /page\n".to_owned(),
        )
    }

    /// Returns status 408.
    pub(super) fn too_slow() -> Self {
        Self::new("408 Request Timeout", "request timed out\n".to_owned())
    }

    /// Turns the response into the response to a HEAD request.
    pub(super) fn without_body(self) -> Self {
        Self { is_head: true, ..self }
    }

    /// Encodes the response.
    pub(super) fn bytes(&self) -> Vec<u8> {
        let Self { status, content_type, body, is_head } = self;
        let status_code = &status[..3];
        let extra_header = match status_code {
            "401" => "WWW-Authenticate: Basic realm=\"millrace\", charset=\"UTF-8\"\r\n",
            "405" => "Allow: GET, HEAD\r\n",
            _ => "",
        };

        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\
             Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
             {extra_header}Connection: close\r\n\r\n{}",
            body.len(),
            if *is_head { "" } else { body }
        )
        .into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Head {
        Head::read(bytes, &Access::default())
    }

    #[test]
    fn request_is_partial_until_its_empty_line() {
        let request = b"GET /metrics?x=1 HTTP/1.1\r\nHost: a\r\n\r\n";
        for length in 0..request.len() {
            assert_eq!(read(&request[..length]), Head::Partial, "{length} bytes");
        }
        assert_eq!(read(request), Head::Get("/metrics?x=1".to_owned()));

        let browser = b"GET / HTTP/1.1\r\naccept: text/html,*/*;q=0.8\r\n\r\n";
        assert_eq!(read(browser), Head::Get("/page".to_owned()));
        assert_eq!(read(b"GET / HTTP/1.1\r\naccept: */*\r\n\r\n"), Head::Get("/".to_owned()));
    }

    #[test]
    fn head_response_has_a_length_but_no_body() {
        let head = read(b"HEAD /healthz HTTP/1.1\r\n\r\n");
        assert_eq!(head.path(), Ok("/healthz"));

        let reply = Reply::text("alive\n".to_owned()).without_body().bytes();
        // The length is that of the omitted body.
        let reply = String::from_utf8_lossy(&reply).into_owned();
        assert!(reply.contains("\r\nContent-Length: 6\r\n") && reply.ends_with("\r\n\r\n"));
    }

    #[test]
    fn other_methods_and_malformed_requests_are_rejected() {
        assert_eq!(read(b"POST / HTTP/1.1\r\n\r\n"), Head::Method);
        // These bytes start a TLS handshake.
        assert_eq!(read(b"\x16\x03\x01\x02\x00\x01"), Head::Malformed);
        assert_eq!(read(b"GET / HTTP/9.9\r\n\r\n"), Head::Malformed);

        let fields = "a: b\r\n".repeat(FIELDS_MAX + 1);
        let request = format!("GET / HTTP/1.1\r\n{fields}\r\n");
        assert_eq!(read(request.as_bytes()), Head::TooLarge);

        let reply = Head::Method.path().expect_err("no path");
        assert!(String::from_utf8_lossy(&reply.bytes()).contains("\r\nAllow: GET, HEAD\r\n"));
    }
}
