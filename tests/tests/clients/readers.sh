# shellcheck shell=bash
# The services of rotator/readers.rs. Each reads the DATABASE_URL of an app in one of the documented ways, and then uses it:
#
#   readers.sh READER CONNECTION APP
#
# A request adds a line to APP.ok. A failed one adds the app's name to `failed`, and ends the service with status 1.
set -euo pipefail
reader=$1 connection=$2 app=$3
edge=(--edge ../edge-1.sock --token-file "$app.token")
service=(bash "$0" serve "$connection" "$app")

# run_client URL: runs the statements on stdin in one session.
run_client() {
    local user password
    IFS=:/@ read -r _ _ _ user password _ <<<"$1"
    case $KIND in
        postgres) psql "$1" -Xqo /dev/null -v ON_ERROR_STOP=1 ;;
        redis) ! REDISCLI_AUTH=$password redis-cli -p "$PORT" --user "$user" -n 1 2>&1 | grep -E 'WRONGPASS|NOPERM|NOAUTH|rror' >&2 ;;
        *) MYSQL_PWD=$password mysql --no-defaults --unbuffered -u "$user" shop >/dev/null ;;
    esac
}

# A request takes 50 ms.
print_request() {
    # Only the URL's options define this setting.
    [[ $connection != options ]] || echo 'SHOW shop.region;'
    case $KIND in
        postgres) echo 'SELECT pg_sleep(0.05);' ;;
        redis) echo 'BLPOP shop:none 0.05' ;;
        *) echo 'DO SLEEP(0.05);' ;;
    esac
}

# use_session URL REQUESTS PAUSE
use_session() {
    local request
    for ((request = 1; request <= $2; request++)); do
        print_request
        ((request == $2)) || sleep "$3"
    done | run_client "$1" 2>>errors || { (($? > 128)) || echo "$app" >>failed; return 1; }
    echo >>"$app.ok"
}

serve() {
    local pooled=${1/:$PORT/:$SECOND}
    echo "$1" >>urls
    while true; do
        case $connection in
            request | options) use_session "$1" 1 0 && sleep 1 ;;
            cron) use_session "$1" 2 0.5 && sleep 4 ;;
            # A pool replaces its connections now and then. The URL of `standby` names one.
            pool | standby) use_session "$1" 2 4 ;;
            session) use_session "$pooled" 1 0 && sleep 1 ;;
            # PgBouncer closes its own connection in each pause.
            transaction) use_session "${pooled%/*}/by_transaction" 2 4 ;;
        esac || exit 1
    done
}

# start_render LINE: keeps the file APP.url current, with one more line in its configuration.
start_render() {
    printf '%s\n' "consumer = '$app'" "edge = '../edge-1.sock'" "token_file = '$app.token'" '[[file]]' "path = '$PWD/$app.url'" \
        "secret = '$app/DATABASE_URL'" "on_change_timeout = '5s'" "$1" >"$app.toml"
    rm -f "$app.url"
    cinnabar render "$app.toml" --watch &
    until [[ -e $app.url ]]; do sleep 0.1; done
}

load_credential() {
    python3 - "$app" <<'END'
import os, socket, sys
systemd = socket.socket(socket.AF_UNIX)
systemd.bind(f"\0{os.urandom(8).hex()}/unit/{sys.argv[1]}.service/DATABASE_URL")
systemd.connect("credentials.sock")
print(systemd.makefile().read())
END
}

read_with_hvac() {
    python3 - "$app" <<'END'
import hvac, os, pathlib, sys
client = hvac.Client(os.environ["VAULT_ADDR"], pathlib.Path(f"{sys.argv[1]}.token").read_text().strip(), verify="ca.pem")
print(client.secrets.kv.v2.read_secret_version("DATABASE_URL", mount_point=sys.argv[1], raise_on_deleted_version=True)["data"]["data"]["value"])
END
}

# Like systemd with `Restart=always`.
keep_running() {
    while true; do "$@" || sleep 0.5; done
}

supervised=(cinnabar exec "$app" "${edge[@]}" --on-change restart --spread 0s)
remote=(cinnabar exec "$app" --edge "$EDGE_URL" --ca ca.pem --token-file "$app.token" --)
try_file="['bash', '$0', 'try-file', '$connection', '$app']"

case $reader in
    serve) serve "$DATABASE_URL" ;;
    try) print_request | run_client "$DATABASE_URL" ;;
    try-file) print_request | run_client "$(<"$app.url")" ;;
    # A service that only logs its errors.
    hang) "${service[@]}" || exec sleep 1000 ;;

    exec) keep_running cinnabar exec "$app" "${edge[@]}" -- "${service[@]}" ;;
    supervised) exec "${supervised[@]}" -- "${service[@]}" ;;
    checked) exec "${supervised[@]}" --check "bash '$0' try $connection $app" -- bash "$0" hang "$connection" "$app" ;;
    probed)
        # Like a liveness probe, this stops an unhealthy service and starts it again.
        while true; do
            "${supervised[@]}" -- sh -c "echo \$DATABASE_URL >$app.url; exec sleep 1000" &
            while sleep 2 && bash "$0" try-file "$connection" "$app"; do :; done
            kill $!
            wait $! || true
        done
        ;;
    forking)
        cinnabar exec "$app" "${edge[@]}" -- sh -c '"$@" &' - "${service[@]}"
        exec sleep 1000
        ;;
    render) start_render '' && serve "$(<"$app.url")" ;;
    render-reload | render-check)
        [[ $reader == render-reload ]] && key=on_change || key=check
        start_render "$key = $try_file"
        while true; do timeout --foreground 3 bash "$0" serve-file "$connection" "$app" || sleep 0.1; done
        ;;
    serve-file) serve "$(<"$app.url")" ;;
    credential) serve "$(load_credential)" ;;
    get) serve "$(cinnabar get "$app" DATABASE_URL "${edge[@]}" --raw -q)" ;;
    curl) serve "$(curl -fsS -H "Authorization: Bearer $(<"$app.token")" --unix-socket ../edge-1.sock http://edge/v1/secrets/DATABASE_URL)" ;;
    vault) serve "$(read_with_hvac)" ;;
    replicas)
        # One replica is restarted often, and the other is not.
        keep_running "${remote[@]}" timeout --foreground 5 "${service[@]}" &
        exec "${remote[@]}" "${service[@]}"
        ;;
esac
