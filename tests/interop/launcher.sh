# shellcheck shell=bash
# Starts and stops the servers of the shell suites. Sourcing this file also removes the shell's settings from the
# environment, so that no broker or command inherits them. python/broker.py does the same for the Python suites.
#
# MILLRACE names the program, and MILLRACE_ARGS has further arguments for every broker.
MILLRACE=${MILLRACE:-$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)/target/debug/millrace}
# The process id of the server that `start_server` has started last.
server=

remove_settings() {
    local name
    for name in $(compgen -e); do
        case $name in
            # These variables configure the tests.
            KAFKA_HEAP | KAFKA_HOME | KAFKA_NEXT | KAFKA_TOOL_HEAP | KAFKA_VERSION) ;;
            MILLRACE_ARGS | MILLRACE_ARM64 | MILLRACE_CONTROLLERS) ;;
            KAFKA_* | MILLRACE_* | CLUSTER_ID) unset "$name" ;;
        esac
    done
}
remove_settings

# serve ARGUMENT...: replaces this shell with a broker, so it must run in the background.
serve() {
    # shellcheck disable=SC2086 # The variable holds several arguments.
    exec "$MILLRACE" serve "$@" ${MILLRACE_ARGS:-}
}

# The probes for `start_server`. `responds` needs kcat and a listener without TLS or logins.
listens() { (exec 3<>"/dev/tcp/${1/://}"); }
responds() { kcat -b "$1" -L; }

# start_server PROBE HOST:PORT COMMAND...: runs the command in the background, and waits until the probe succeeds for
# the address. It fails if the server ends first or takes five minutes.
start_server() {
    local deadline=$((SECONDS + 300))
    "${@:3}" &
    server=$!

    until "$1" "$2" >/dev/null 2>&1; do
        if ! kill -0 "$server" 2>/dev/null || ((SECONDS > deadline)); then
            stop_server KILL
            return 1
        fi
        sleep 0.1
    done
}

# stop_server [SIGNAL]: ends the server, if there is one, and waits for its exit.
stop_server() {
    [ -n "$server" ] || return 0
    kill "-${1:-TERM}" "$server" 2>/dev/null || true
    wait "$server" 2>/dev/null || true
    server=
}
