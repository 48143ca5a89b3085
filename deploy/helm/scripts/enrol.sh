# shellcheck shell=bash
# Succeeds once this control pod may start: it has data, has a join token, or has just bootstrapped the cluster. The argument is the
# number of voters.
#
# An empty Secret `cinnabar-bootstrap` is the permission to bootstrap. It is created once, and pod 0 uses it up by storing the recovery key
# in it. So a pod that has lost its volume finds the Secret filled or deleted, and waits for a join token.
# shellcheck source=deploy/helm/scripts/api.sh
. /config/api.sh
cd /var/lib/cinnabar || exit
# A pod of an earlier release may run this without the argument.
last=$((${1:-3} - 1))

# The Secret is created again if the namespace was deleted, but volumes may have survived that.
has_traces_of_cluster() {
    [[ -e control/raft ]] || compgen -G '/var/backups/cinnabar/*.cbsnap' >/dev/null ||
        [[ -n $(curl --silent --max-time 5 --noproxy '*' "http://cinnabar-control-[1-$last].cinnabar-control.$namespace.svc:7401/livez") ]]
}

bootstrap() {
    local secret
    secret=$(api GET secrets/cinnabar-bootstrap 404)
    [[ -n $secret ]] || return 0
    if [[ $(jq '.data | length' <<<"$secret") == 0 ]] && ! has_traces_of_cluster; then
        rm -rf control /operator/*
        touch bootstrapping
        cinnabar cluster init --config control.toml --recovery-key-file /operator/recovery.key | grep -E '^(cluster|signers) '
        sed -n 's/^token = "\(.*\)"/\1/p' "$CINNABAR_CONFIG" >/operator/operator.token
        # The resource version makes this a compare-and-swap.
        secret=$(pack stringData /operator/{recovery.key,operator.token} control/identity/ca.pem |
            jq ".metadata = $(jq '.metadata | {resourceVersion}' <<<"$secret")" | api PATCH secrets/cinnabar-bootstrap)
    fi
    # This also completes an attempt that lost the response.
    if [[ -e bootstrapping && $(unpack ca.pem <<<"$secret") == "$(<control/identity/ca.pem)" ]]; then
        rm -f /operator/*
        mv bootstrapping start
    fi
}

if [[ ! -e start && -s /join/$HOSTNAME ]]; then
    ln -sf "/join/$HOSTNAME" join.token
    touch start
elif [[ ! -e start && $HOSTNAME == *-0 ]]; then
    bootstrap
fi
if [[ ! -e start ]]; then
    echo "this volume holds no node: waiting for the key $HOSTNAME in the Secret cinnabar-control-join"
    exit 1
fi
[[ ! -L join.token ]] || grep -qx 'voter = true' control.toml || sed -i 's/^\[join\]$/&\nvoter = true/' control.toml
sync -f .
