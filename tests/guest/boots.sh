#!/usr/bin/env bash
# Runs as root inside the guest of scripts/system/try-systemd. Commands and units come from the installed manual.
set -Eeuo pipefail
[[ $(hostname) == guest && -n ${BOOT:-} ]] || exit 2
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND"; journalctl --boot --no-pager --output short-monotonic | grep -v INFO | tail -n 50' ERR
manual=/usr/share/doc/cinnabar/docs
value=postgres://shop@db/shop
export SYSTEMD_PAGER='' SYSTEMD_COLORS=0

step() { echo "-- $(cut -d . -f 1 /proc/uptime) s: $*"; }
fails() { ! "$@"; }
has() { [[ $(systemctl show --value --property "$2" "$1") == "$3" ]]; }
# prints TEXT COMMAND...: the command succeeds, and its output contains TEXT.
prints() { local output && output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]]; }

eventually() {
    local deadline=$((SECONDS + 180))
    until "$@"; do ((SECONDS < deadline)) && sleep 1 || return; done
}

# list_commands PAGE PATTERN
list_commands() { sed -n 's/^ *\$ //p' "$manual/$1" | grep -E "$2"; }

# follow PAGE PATTERN: runs the page's commands that match.
follow() {
    local commands
    commands=$(list_commands "$@")
    bash -ex -c "$commands" 2>&1 | cat
}

# Runs the quick start's `init` on a terminal, and enters the recovery key again. Leaves the key and the output in /run.
init_on_terminal() {
    local command keyboard status=0
    command=$(list_commands getting-started/quick-start.md 'cinnabar init')
    # The pipe stays open, because the prompt would take an end of input for a second line.
    mkfifo /run/keyboard
    exec {keyboard}<>/run/keyboard
    script --quiet --return --command "$command" /dev/null <&"$keyboard" >/run/init.out 2>&1 &
    eventually grep -qs 'recovery key: ' /run/init.out &&
        grep -o 'cbr_[[:graph:]]*' /run/init.out | tee /run/recovery.key >&"$keyboard" && wait $! || status=$?
    exec {keyboard}>&-
    cat /run/init.out
    return "$status"
}

install_package() {
    step "install the package"
    apt-get install --yes --quiet=2 /mnt/cinnabar_*.deb >/dev/null
    ln -s /mnt/node/bin/{node,npm} /mnt/workerd /usr/local/bin
    useradd --create-home shop
    cd ~shop
    echo "DATABASE_URL=$value" >.env
    echo '{"scripts": {"start": "printenv DATABASE_URL"}}' >package.json
    # The service records each start, with the value that it got.
    install /dev/stdin /usr/local/bin/shop <<'END'
#!/bin/sh -e
[ $# = 0 ] || DATABASE_URL=$(cat "$2")
echo "$DATABASE_URL" >>"/dev/shm/$(basename "$(cat /proc/self/cgroup)" .service)"
exec sleep infinity
END
    awk '/^# \/etc\// { file = $2 } /^```/ { file = "" } file { print > file }' "$manual/guides/systemd.md"
}

follow_quick_start() {
    step "the three commands"
    init_on_terminal
    fails grep -rqFf /run/recovery.key /etc/cinnabar /var/lib/cinnabar ~root
    follow getting-started/quick-start.md 'app create'
    follow getting-started/quick-start.md 'cinnabar exec' | grep -Fx "$value"
    step "the dashboard, a backup and the access log exist, and other users are denied"
    prints http://127.0.0.1:7443/sign-in cinnabar dashboard
    curl --fail --silent --output /dev/null http://127.0.0.1:7443/sign-in
    eventually compgen -G '/var/backups/cinnabar/*.cbsnap'
    eventually grep -rq DATABASE_URL /var/log/cinnabar-edge
    fails sudo -u nobody -g cinnabar cinnabar exec shop -- true
}

without_tpm() {
    local status=0
    install_package
    cinnabar init --advertise secrets.example.com </dev/null || status=$?
    [[ $status == 2 ]]
    fails cinnabar init --advertise secrets.example.com --keeper tpm --recovery-key-file -
    follow_quick_start
    grep -q 'Without a keeper' /run/init.out
    step "a repeat changes nothing"
    sha256sum /etc/cinnabar/* >/run/sums
    follow getting-started/quick-start.md 'cinnabar init|app create' >/dev/null
    sha256sum --check --quiet /run/sums
    step "a rule applies once its user exists"
    sed -n '/^\[\[peer/,$ { s/"shop"/"late"/; p }' /etc/cinnabar/edge.toml >/run/rule
    cat /run/rule >>/etc/cinnabar/edge.toml
    systemctl restart cinnabar-edge
    useradd --groups cinnabar late
    eventually prints "$value" sudo -u late cinnabar get shop shop/DATABASE_URL
    check_supervised_units
    check_edge_that_cannot_run
    step "doctor reports a recovery key only if it is beside the configuration"
    fails prints recovery.key cinnabar doctor --all
    install -m 0600 /run/recovery.key /etc/cinnabar
    systemctl restart cinnabar-control
    eventually prints recovery.key cinnabar doctor --all
    step "a repeat leaves a disabled node alone"
    systemctl disable --quiet --now cinnabar-control
    fails cinnabar init --advertise secrets.example.com
    has cinnabar-control ActiveState inactive
}

check_supervised_units() {
    step "exec --on-change restart: notifications, sockets, the watchdog and a clean stop"
    install /dev/stdin /usr/local/bin/notifier <<'END'
#!/bin/sh -e
[ "$LISTEN_PID $WATCHDOG_PID" = "$$ $$" ]
[ -S /dev/fd/3 ]
systemd-notify --ready --status "$DATABASE_URL" STOPPING=1
exec sleep infinity
END
    printf '[Socket]\nListenStream=/run/notifier.sock\n' >/etc/systemd/system/notifier.socket
    printf '%s\n' '[Service]' Type=notify User=shop WatchdogSec=10min Sockets=notifier.socket ProtectSystem=strict \
        'ExecStart=/usr/bin/cinnabar exec shop --on-change restart --spread 0s -- notifier' >/etc/systemd/system/notifier.service
    systemctl start notifier
    has notifier StatusText "$value"
    printf changed | cinnabar -q secret set shop/DATABASE_URL >/dev/null
    eventually has notifier StatusText changed
    has notifier ActiveState active
    systemctl stop notifier.socket notifier
    has notifier ActiveState inactive
}

check_edge_that_cannot_run() {
    local fault status drop_in=/run/systemd/system/cinnabar-edge.service.d/fault.conf
    follow guides/systemd.md 'allow.*--unit'
    for fault in LoadCredentialEncrypted=keeper:/etc/hostname ExecStartPre=/bin/false; do
        step "clients are rejected when systemd cannot run the edge: $fault"
        printf '[Service]\n%s\n' "$fault" | install -D -m 0644 /dev/stdin "$drop_in"
        systemctl daemon-reload
        fails systemctl restart cinnabar-edge
        status=0
        curl --silent --max-time 60 --unix-socket /run/cinnabar/edge.sock http://edge/v1/secrets/shop || status=$?
        [[ $status == 52 || $status == 56 ]]
    done
    systemctl start --no-block shop-credential
    eventually prints 243/CREDENTIALS journalctl --unit shop-credential
    rm "$drop_in"
    systemctl daemon-reload
    eventually started_once shop-credential changed
    step "a lookup still starts a stopped edge"
    systemctl stop cinnabar-edge
    prints changed sudo -u shop cinnabar get shop shop/DATABASE_URL
}

started_once() { [[ -f /dev/shm/$1 && $(<"/dev/shm/$1") == "$2" ]]; }

check_services() {
    for unit in shop shop-credential shop-file; do eventually started_once "$unit" "$value"; done
    eventually prints "$value" curl --silent --header 'Host: api.localhost' http://127.0.0.1:8787
}

deploy_worker() {
    local binding='{"type": "secrets_store_secret", "name": "DB", "store_id": "shop", "secret_name": "DATABASE_URL"}'
    echo 'export default { fetch: async (_, env) => new Response(await env.DB.get()) };' >api.js
    echo "{\"main_module\": \"api.js\", \"compatibility_date\": \"2025-09-01\", \"bindings\": [$binding]}" >metadata.json
    eval "$(cinnabar context env)"
    curl --silent --show-error --fail-with-body --cacert /var/lib/cinnabar/control/identity/ca.pem --request PUT --output /dev/null \
        --header "Authorization: Bearer $CLOUDFLARE_API_TOKEN" --form 'metadata=<metadata.json' \
        --form 'api.js=@api.js;type=application/javascript+module' "$CLOUDFLARE_API_BASE_URL/accounts/$CLOUDFLARE_ACCOUNT_ID/workers/scripts/api"
}

start_rotator() (
    cd /etc/cinnabar
    cinnabar -q secret create shop/API_KEY <<<initial
    cinnabar rotator enable shop/API_KEY --every 30d
    umask 077
    cinnabar token create rotator --grant rotator@default/shop --format json | node -p 'JSON.parse(fs.readFileSync(0)).token' >rotator.token
    cp /var/lib/cinnabar/control/identity/ca.pem rotator-ca.pem
    echo KEYS=/tmp/keys >rotator.env
    cat >rotator.toml <<'END'
control = ["secrets.example.com:7400"]
[[rotate]]
store = "shop"
values = { API_KEY = "{password}" }
prefix = "shop"
command = ["bash", "-euc", "mkdir -p $KEYS; cd $KEYS; case $0 in create) cat >$1 ;; test) cmp - $1 ;; list) ls ;; esac"]
END
    systemctl enable --quiet --now cinnabar-rotator
)

with_tpm() {
    install_package
    follow_quick_start
    step "both nodes use the TPM by default"
    grep -q "sealed to this machine's TPM" /run/init.out
    for role in control edge; do grep -qF keepers/tpm "/etc/cinnabar/$role.toml"; done
    [[ -z $(find /var/lib/cinnabar -name '*.key') ]]
    step "the manual's units, a Worker, a relay and the gateway"
    follow guides/systemd.md 'app allow'
    systemctl enable --quiet --now shop shop-credential shop-file
    deploy_worker
    follow operations/worker-runner.md 'app allow|^cp |^systemctl'
    follow operations/relays.md 'relay.token'
    fails prints 'stolen disk' cinnabar key status
    cinnabar -q app create gateway/ai --user cinnabar-gateway
    cp /usr/share/cinnabar/gateway.toml /etc/cinnabar
    systemctl enable --quiet --now cinnabar-gateway
    check_services
    # Both nodes will need an address that comes late.
    sed -i 's/\[::\]:7400/10.0.0.11:7400/; s/127.0.0.1:7501/10.0.0.11:7501/' /etc/cinnabar/{control,edge}.toml
    sync
}

after_power_cut() {
    check_services
    step "the services are up"
    has guest-network ActiveState activating
    eventually has guest-network ActiveState active
    step "the network is up"
    eventually prints ready curl --silent --fail http://10.0.0.11:7501/readyz
    check_services
    printf changed | cinnabar secret set shop/DATABASE_URL --wait --timeout 2m >/dev/null
    eventually grep -q changed /dev/shm/shop-file
    step "a control node starts without its address"
    ip address delete 10.0.0.11/32 dev lo
    systemctl restart cinnabar-control
    ip address add 10.0.0.11/32 dev lo
    cinnabar whoami >/dev/null
    step "the rotator runs a recipe under its unit"
    start_rotator
    cinnabar secret rotate shop/API_KEY --wait --timeout 2m
    compgen -G '/var/lib/private/cinnabar-rotator/.rotator-cluster-*.pem' >/dev/null
    step "render and the Worker runner reload"
    systemctl reload cinnabar-render cinnabar-workers
    eventually prints 'has not changed' journalctl --unit cinnabar-render
    eventually prints 'reloaded the rules' journalctl --unit cinnabar-workers
    step "an upgrade names and checks all seven services, and a purge names the rendered files"
    dpkg --install /mnt/cinnabar_*.deb >/run/upgrade 2>&1
    [[ $(grep -c 'still runs the old version' /run/upgrade) == 7 && $(grep -c 'is a valid configuration' /run/upgrade) == 7 ]]
    prints 'kept /run/cinnabar-render' dpkg --purge cinnabar
}

joining() {
    local module=/usr/lib/softhsm/libsofthsm2.so
    install_package
    step "a cluster without root or systemd"
    sudo -u shop cinnabar -q init --advertise 10.0.0.11:8400 --dir first --name first --keeper none --recovery-key-file first.key >/dev/null
    systemd-run --quiet --uid shop cinnabar server control --config "$PWD/first/control.toml"
    sudo -u shop cinnabar -q app create shop --from .env

    step "a control node joins with an HSM"
    export SOFTHSM2_CONF=/etc/cinnabar/softhsm2.conf
    install -d /var/backups/cinnabar/hsm
    echo 'directories.tokendir = /var/backups/cinnabar/hsm' >$SOFTHSM2_CONF
    softhsm2-util --init-token --free --label cinnabar --pin 1234 --so-pin 5678 >/dev/null
    pkcs11-tool --module $module --token-label cinnabar --pin 1234 --keygen --key-type aes:32 --label root-1 --sensitive --private >/dev/null
    chown -R cinnabar /var/backups/cinnabar/hsm
    echo 1234 | install -m 0600 /dev/stdin /etc/cinnabar/hsm.pin
    sudo -u shop cinnabar -q node token create control --out control.token
    cinnabar join control.token --keeper "pkcs11,module=$module,token=cinnabar,key=root-1,pin-file=/etc/cinnabar/hsm.pin,SOFTHSM2_CONF=$SOFTHSM2_CONF"
    sudo -u shop cinnabar cluster status | grep 'guest-control.* voter'

    step "an edge joins with two keepers"
    sudo -u shop cinnabar -q node token create edge --out - | cinnabar join --keeper systemd --keeper tpm
    cinnabar app allow shop --user nobody
    step "the credential survives a Secure Boot update, and the TPM keeper survives the credential"
    tpm2 pcrextend --tcti device:/dev/tpmrm0 "7:sha256=$(printf %064d 1)"
    systemctl restart cinnabar-edge
    [[ $(wc -c </run/credentials/cinnabar-edge.service/keeper) == 32 ]]
    echo lost >/etc/cinnabar/keeper.cred
    systemctl restart cinnabar-edge
    prints "$value" sudo -u nobody cinnabar exec shop -- printenv DATABASE_URL
    prints 'keeper systemd' curl --silent http://127.0.0.1:7501/readyz
}

notices() {
    local receiver='http.createServer((request, response) => request.on("end", () => response.end()).pipe(process.stdout, { end: false }))'
    install_package
    follow_quick_start
    step "the guide's unit posts to a chat"
    (cd /etc/cinnabar && follow guides/notices.md 'token create')
    cinnabar cluster ca export >/etc/cinnabar/notify-ca.pem
    echo http://127.0.0.1:8065/hook >/etc/cinnabar/chat.url
    # shellcheck disable=SC2016 # the backticks are Markdown's
    sed -n '/^```ini/,/^```$/ { /^```/d; s/control-1:.*/secrets.example.com:7400/; p }' "$manual/guides/notices.md" \
        >/etc/systemd/system/cinnabar-notify.service
    follow guides/notices.md 'systemctl enable'
    eventually prints 'following events' journalctl --unit cinnabar-notify

    step "a notice outlasts the receiver's outage and a restart"
    printf changed | cinnabar -q secret set shop/DATABASE_URL >/dev/null
    eventually prints 'cannot deliver' journalctl --unit cinnabar-notify
    systemctl restart cinnabar-notify
    node --eval "$receiver.listen(8065, '127.0.0.1')" >/run/chat &
    eventually grep -q DATABASE_URL /run/chat
}

"$BOOT"
