# shellcheck shell=bash
# Prepares a control pod's volume, and hands a new cluster's recovery key to the operator.
#
#   enrol.sh VOTERS         succeeds once this pod may start: it has data, has a join token, or has just bootstrapped the cluster
#   enrol.sh show-key       prints the recovery key of the pending cluster
#   enrol.sh confirm-key    reads the operator's copy from stdin, and lets that cluster start if the copy matches
#
# An empty Secret `cinnabar-bootstrap` is the permission to bootstrap. It is created once, and pod 0 uses it up by storing the new cluster's
# CA and token in it. So a pod that has lost its volume finds the Secret filled or deleted, and waits for a join token.
#
# The cluster starts only if the Secret has its CA, and the CA gets there only once the operator has the recovery key, or together with that
# key. Until then the cluster is pending: its key is only in memory, and a pod that has lost the key starts over.
# shellcheck source=deploy/helm/scripts/api.sh
. /config/api.sh
cd /var/lib/cinnabar || exit
pending=/operator/pending
# A pod of an earlier release may run this without an argument.
voters=3
[[ ${1:-} != [0-9] ]] || voters=$1

fail() {
    echo "$*" >&2
    exit 1
}

# The Secret is created again if the namespace was deleted, but volumes may have survived that.
has_traces_of_cluster() {
    local others="cinnabar-control-[1-$((voters - 1))].cinnabar-control.$namespace.svc"
    [[ -e control/raft ]] || compgen -G '/var/backups/cinnabar/*.cbsnap' >/dev/null ||
        [[ -n $(curl --silent --max-time 5 --noproxy '*' "http://$others:7401/livez") ]]
}

may_bootstrap() {
    [[ -n $secret && $(jq '.data | length' <<<"$secret") == 0 ]] && ! has_traces_of_cluster
}

# A copy from a password manager may have other line endings.
hash_key() {
    tr -d '[:space:]' | sha256sum
}

create_pending_cluster() {
    rm -rf control /operator/*
    mkdir /operator/new
    touch bootstrapping
    cinnabar cluster init --config control.toml --recovery-key-file /operator/new/recovery.key | grep -E '^(cluster|signers) '
    sed -n 's/^token = "\(.*\)"/\1/p' "$CINNABAR_CONFIG" >/operator/new/operator.token
    cp control/identity/ca.pem /operator/new
    # The hashes tell a discarded key from a damaged copy.
    hash_key </operator/new/recovery.key >>key-hashes
    sync -f .
    mv /operator/new "$pending"
}

# fill_secret FILE...: the resource version makes this a compare-and-swap.
fill_secret() {
    secret=$(pack stringData "$pending"/{operator.token,ca.pem} "$@" |
        jq ".metadata = $(jq '.metadata | {resourceVersion}' <<<"$secret")" | api PATCH secrets/cinnabar-bootstrap)
}

require_pending_cluster() {
    secret=$(api GET secrets/cinnabar-bootstrap 404)
    if [[ ! -d $pending ]] || ! may_bootstrap; then
        fail "this pod has no recovery key to hand over. If the installation is new or the pod has just restarted, try again in a minute"
    fi
}

confirm_key() {
    local copy
    copy=$(hash_key)
    require_pending_cluster
    if [[ $copy != "$(hash_key <"$pending/recovery.key")" ]]; then
        ! grep -qxF "$copy" key-hashes ||
            fail "that recovery key was discarded, because the pod restarted before you confirmed it. Delete your copies, and fetch the new key"
        fail "that is not this cluster's recovery key. Check your copy, or delete it and fetch the key again"
    fi

    fill_secret
    rm -f "$pending/recovery.key"
    echo "your copy matches, and is now the only one. The cluster is starting"
}

bootstrap() {
    secret=$(api GET secrets/cinnabar-bootstrap 404)
    if may_bootstrap; then
        [[ -d $pending ]] || create_pending_cluster
        [[ -e /config/recovery-key-in-secret ]] ||
            fail "waiting for you to fetch and confirm the recovery key: see \`helm get notes\`, or docs/guides/kubernetes.md"
        fill_secret "$pending/recovery.key"
    fi
    # This also completes an attempt that lost the response.
    if [[ -n $secret && -e bootstrapping && $(unpack ca.pem <<<"$secret") == "$(<control/identity/ca.pem)" ]]; then
        rm -rf /operator/* key-hashes
        mv bootstrapping start
    fi
}

case ${1:-} in
    show-key) require_pending_cluster; exec cat "$pending/recovery.key" ;;
    confirm-key) confirm_key; exit ;;
    '' | [0-9]) ;;
    *) fail "pass show-key or confirm-key" ;;
esac

if [[ ! -e start && -s /join/$HOSTNAME ]]; then
    # The node would otherwise start the pending cluster instead of joining.
    if [[ -e bootstrapping ]]; then
        rm -rf /operator/* control key-hashes
        rm bootstrapping
    fi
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
