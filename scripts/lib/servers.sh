# shellcheck shell=bash
# Functions for the scripts that run servers in a temporary folder. They read this file with `.`, and set `binary` to Cinnabar's path.

binary=
last_signal=KILL
declare -A pids=()

fail() {
    echo "${0##*/}: $1" >&2
    exit "${2:-1}"
}

# Moves to a new folder, from which nothing reaches the caller's own cluster or proxy. All servers end with the script.
enter_work_folder() {
    unset "${!CINNABAR_@}" {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
    work=$(mktemp -d)
    trap clean_up EXIT
    cd "$work" || exit
    export HOME=$work CINNABAR_CONFIG=$work/contexts.toml
}

# start NAME COMMAND...: runs a server, with its output in NAME.log.
start() {
    "${@:2}" >>"$1.log" 2>&1 </dev/null &
    pids[$1]=$!
}

# stop NAME [SIGNAL]
stop() {
    kill "-${2:-TERM}" "${pids[$1]}" 2>/dev/null || true
    wait "${pids[$1]}" 2>/dev/null || true
    unset "pids[$1]"
}

clean_up() {
    local status=$? name
    for name in "${!pids[@]}"; do
        stop "$name" "$last_signal"
    done
    if ((status == 0)); then
        rm -rf "$work"
    else
        echo "${0##*/}: the logs are in $work" >&2
    fi
}

# await COMMAND...: repeats a command until it succeeds, for at most two minutes.
await() {
    local end=$((SECONDS + 120))
    until "$@" >await.log 2>&1; do
        ((SECONDS < end)) || fail "this never succeeded: $*: $(tail -n 3 await.log)"
        sleep 0.2
    done
}

# Servers restart on the same port. So it lies below those that the kernel gives to outgoing connections meanwhile.
free_port() {
    local port
    while :; do
        port=$((10000 + SRANDOM % 20000))
        ! python3 -c 'import socket, sys; socket.socket().bind(("127.0.0.1", int(sys.argv[1])))' "$port" 2>/dev/null || break
    done
    echo "$port"
}

passed() {
    echo "ok  $1"
}

cinnabar() {
    "$binary" "$@"
}

# Sets `binary` to CINNABAR_BINARY, which is relative to the folder $1. Without that variable, it builds the binary.
choose_binary() {
    if [[ -n ${CINNABAR_BINARY:-} ]]; then
        binary=$(cd "$1" && realpath "$CINNABAR_BINARY")
        [[ -x $binary ]] || fail "CINNABAR_BINARY does not name a program." 2
    else
        build_cinnabar
        binary=$(cinnabar_binary)
    fi
}

# start_gateway KEY UPSTREAM...: starts a cluster and a gateway, and stores KEY for each upstream. The gateway's tables come from stdin.
# It sets `gateway` to the base URL, `health` to the address for metrics, and `token` to the token of container/shop.
# shellcheck disable=SC2034
start_gateway() {
    local account listen upstream
    CINNABAR_ANY_PORT=1 start cluster "$binary" dev --serve --edges 1 --data dev
    await grep "Your turn" cluster.log
    {
        for upstream in "${@:2}"; do
            printf %s "$1" | cinnabar secret create "default/main_${upstream}_default" --scope ai_gateway
        done
        cinnabar consumer create gateway/main
        cinnabar consumer bind gateway/main --store default
        cinnabar consumer create container/shop
        token=$(cinnabar consumer token create container/shop --wait | grep -o 'cbc_.*')
    } >>init.log 2>&1 </dev/null
    account=$(cinnabar account show | awk '$1 == "id" { print $2 }')
    listen=127.0.0.1:$(free_port) health=127.0.0.1:$(free_port)
    { printf '%s = "%s"\n' account "$account" listen "$listen" health "$health" && cat; } >gateway.toml
    start gateway "$binary" server gateway --config gateway.toml --edge dev/edge-1.sock
    await curl --silent --fail "http://$health/readyz"
    gateway=http://$listen/v1/$account/main
}
