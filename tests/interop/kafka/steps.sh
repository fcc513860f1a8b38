# Steps with Kafka's command-line tools, each with what it is to say; sourced, never run.
#
#   begin_tools             all tools run in one Java process: see java/Tools.java
#   tool NAME ARGS...       runs one on $stdin; what it says is in $work/out
#   check NAME PATTERN TOOL ARGS...     it ends well and prints the pattern
#   soon NAME PATTERN TOOL ARGS...      the same, after a while
#   gone NAME PATTERN TOOL ARGS...      after a while it ends well and does not print the pattern
#   refused NAME PATTERN TOOL ARGS...   it prints the pattern, whatever its status
#   end_tools               ends the process
#
# `work` is a folder; `steps` and `failed` are counted here.
interop_scripts=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
. "$interop_scripts/kafka/env.sh"
. "$interop_scripts/kafka/classes.sh"
suite=$(basename "$0" .sh)
steps=0
failed=0
stdin=/dev/null

begin_tools() {
    "$interop_scripts/kafka/install.sh"
    mkfifo "$work/to-tools" "$work/from-tools"
    javac -nowarn -cp "$KAFKA_HOME/libs/*" -d "$work/classes" "$interop_scripts/java/Tools.java" || exit 1
    java -Xmx"${KAFKA_TOOL_HEAP:-512m}" -XX:+UseSerialGC -XX:TieredStopAtLevel=1 \
        -cp "$work/classes:$KAFKA_HOME/libs/*" \
        -Dlog4j2.configurationFile="$interop_scripts/kafka/log4j2-tools.xml" Tools \
        <"$work/to-tools" >"$work/from-tools" 2>"$work/tools.log" &
    tools_pid=$!
    exec {tools_in}>"$work/to-tools" {tools_out}<"$work/from-tools"
}

end_tools() {
    # What was started since may hold the pipe, too: its end would not be seen.
    [ -z "${tools_pid:-}" ] || { kill "$tools_pid" && wait "$tools_pid"; }
}

tool() {
    local class status
    class=$(tool_class "$1") || return 2
    shift
    local IFS=$'\x1f'
    echo "$work/out$IFS$stdin$IFS$class${*:+$IFS$*}" >&"$tools_in"
    read -r -t 150 status <&"$tools_out" || { echo "the tools' process is gone" >>"$work/out"; return 125; }
    return "$status"
}

wrong() {
    echo "$suite: FAILED: $*" >&2
    head -15 "$work/out" >&2
    failed=$((failed + 1))
}

check() {
    local name=$1 pattern=$2
    shift 2
    steps=$((steps + 1))
    if ! tool "$@"; then
        wrong "$name: status not 0: $*"
    elif [ -n "$pattern" ] && ! grep -Eq -- "$pattern" "$work/out"; then
        wrong "$name: no /$pattern/ in the answer to: $*"
    fi
}

refused() {
    local name=$1 pattern=$2
    shift 2
    steps=$((steps + 1))
    tool "$@"
    grep -Eq -- "$pattern" "$work/out" || wrong "$name: no /$pattern/ in the answer to: $*"
}

soon() {
    local pattern=$2 try
    for try in $(seq "${TRIES:-60}"); do
        tool "${@:3}" && grep -Eq -- "$pattern" "$work/out" && steps=$((steps + 1)) && return
        sleep 0.3
    done
    check "$@"
}

gone() {
    local name=$1 pattern=$2 try
    shift 2
    steps=$((steps + 1))
    for try in $(seq "${TRIES:-60}"); do
        tool "$@" && ! grep -Eq -- "$pattern" "$work/out" && return
        sleep 0.3
    done
    wrong "$name: still /$pattern/, or a status not 0: $*"
}
