# shellcheck shell=bash
# The steps of json.rs.

# post PATH STATUS FILTER BODY: expects this status, and a response for which the filter is true.
post() {
    local status
    status=$(printf %s "$4" | curl -sS -o reply -w '%{http_code}' -H "Authorization: Bearer $CINNABAR_TOKEN" --data-binary @- \
        "https://$CINNABAR_CONTROL/v1/$1")
    if [[ $status != "$2" ]] || ! "$JQ" -e "$3" reply >/dev/null || grep -q hunter2 reply; then
        echo "${4:0:200}: $status $(cat reply)"
        exit 1
    fi
}

read_app() {
    curl -sS --fail-with-body --unix-socket "$CINNABAR_EDGE" "${@:2}" http://edge/v1/consumers/worker/web-shop/variables | "$JQ" -e "$1"
}

store='"store": {"store": "web-shop"}'
first='{'$store', "request_id": "7d0c5a3e-1111-4222-8333-444455556666", "wait_ms": 30000, "put": [
    {"name": "DB_PASSWORD", "value": "hunter2 é\n", "must_not_exist": true}, {"name": "KEY", "base64": "/wA="}]}'
post write 200 '.secrets[0].created and .live.edges_live == 1 and .warnings == []' "$first"
etag=$("$JQ" .secrets[0].etag reply)
receipt=$("$JQ" -c .receipt reply)
post write 200 ".receipt == $receipt and .secrets[0].version == \"1\"" "$first"
post write 409 '.error.kind == "request_reused"' "${first/hunter2/other}"
post wait 200 '.edges_live == 1' "${receipt%\}}, \"deadline_ms\": 1000}"
read_app '.variables == {"DB_PASSWORD": "hunter2 é\n"} and .base64 == {"KEY": "/wA="}'

conditional='{'$store', "put": [{"name": "DB_PASSWORD", "value": "hunter2", "etag": '$etag'}], "delete": [{"name": "KEY"}]'
post write 200 '.plan.changes | length == 2' "$conditional"', "dry_run": true}'
post 'write?dry_run=true' 400 '.error.reason == "field_invalid"' "$conditional}"
post write 200 '.warnings[0].reason == "variable_affected"' $'\xef\xbb\xbf'"$conditional}"$'\r\n'
post write 409 '.error.arguments.secrets == "DB_PASSWORD"' "$conditional}"

for put in '"vaule": "hunter2"' '"hunter2": "A"' '"value": "a", "mustNotExist": "hunter2"' '"value": 42' '"value": null' '"value": ""' \
    '"base64": "hunter2!"' '"value": "hunter2", "base64": "YQ=="' '"value": "hunter2'; do
    post write 400 '.error.kind == "invalid_argument"' "{$store, \"put\": [{\"name\": \"A\", $put}]}"
done
post write 400 '.error.message | test("unknown field")' "{$store, \"hunter2\": 1}"
post write 400 '.error.message | test("entries")' "{$store, \"put\": [$(printf '{},%.0s' {1..60000}){}]}"
CINNABAR_TOKEN=wrong post write 401 '.error.kind == "unauthenticated"' "$conditional}"

printf cli | "$BINARY" secret set web-shop/DB_PASSWORD --wait
read_app '.variables == {"DB_PASSWORD": "cli"}'
"$BINARY" exec web-shop -- env >inherited
grep -x DB_PASSWORD=cli inherited
grep ^CINNABAR_TOKEN inherited && exit 1
[[ ! -e cinnabar/contexts.toml ]]

# With a context for another cluster, a command whose token is missing must not go there.
printf %s "$CINNABAR_TOKEN" | "$BINARY" context add other --control "localhost:${CINNABAR_CONTROL#*:}" --ca ca.pem
CINNABAR_TOKEN='' "$BINARY" app list 2>error && exit 1
grep 'names other nodes than the context other' error

"$BINARY" context exec -- "$BINARY" app list | grep web-shop
