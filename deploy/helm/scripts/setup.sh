# shellcheck shell=bash disable=SC2094
# Sets up a new cluster, and then keeps its CA and the edges' pin published. The arguments are the readers' namespaces, and
# templates/setup.yaml sets the variables.
#
# Every step can be repeated, so a failure just restarts the container. Helm does not own what this creates, so no key is in a release's
# history, and no upgrade or uninstall deletes one. After the setup, this pod has no token: the CA is public.
# shellcheck source=deploy/helm/scripts/api.sh
. /config/api.sh
trap 'exit 0' TERM
export CINNABAR_CONFIG=$PWD/contexts.toml
rm -f ./*.token contexts.toml ready
read -ra endpoints <<<"${CONTROL_ADDRESSES:?}"

pause() {
    sleep "$1" &
    wait $!
}

# create KIND NAME: creates the object on stdin, unless it exists.
create() {
    jq ".metadata.name = \"$2\"" | api POST "$1" 409 >/dev/null
}

# connect [--no-token]: trusts ca.pem, and reads the token from stdin.
connect() {
    rm -f contexts.toml
    cinnabar -q context add setup "${endpoints[@]/#/--control=}" --ca ca.pem "$@"
}

# query FILTER COMMAND...
query() {
    cinnabar -q --timeout 2m --format json "${@:2}" | jq -j "$1"
}

# create_keeper_key ROLE
create_keeper_key() {
    head -c 32 /dev/urandom | base64 | jq -R '{stringData: {key: .}}' | create secrets "cinnabar-$1-keeper"
}

# The control nodes' key comes last, because it marks the installation as existing.
create_keys() {
    local existing
    existing=$(api GET secrets/cinnabar-control-keeper 404 && api GET configmaps/cinnabar-edge-pin 404)
    [[ -z $existing ]] || return 0
    create secrets cinnabar-bootstrap <<<'{}'
    create_keeper_key edge
    create_keeper_key control
}

form_voters() {
    local pod tokens=() voters=${#endpoints[@]} deadline=$((SECONDS + 3000))
    for pod in $(query "[\"cinnabar-control-\\(range(1; $voters))\"] - [.members[].node] | join(\" \")" cluster status); do
        query .token node token create control --name "$pod" >"$pod"
        tokens+=("$pod")
    done
    api DELETE secrets/cinnabar-control-join 404 >/dev/null
    pack stringData "${tokens[@]}" | create secrets cinnabar-control-join
    until [[ $(query 'select(.change_unfinished | not) | [.members[] | select(.role == "voter")] | length' cluster status) -ge $voters ]]; do
        echo "waiting for $voters voters"
        # The tokens expire after an hour, and the next start creates new ones.
        ((SECONDS < deadline))
        pause 10
    done
    api DELETE secrets/cinnabar-control-join 404 >/dev/null
}

admit_edges() {
    local url name environments
    read -ra environments <<<"${EDGE_ENVIRONMENTS:-}"
    for name in "${environments[@]}"; do
        cinnabar -q -a default environment set "$name" >/dev/null
    done

    if ! url=$(api GET /.well-known/openid-configuration | jq -er '.issuer | select(startswith("https://"))'); then
        echo "the API server's --service-account-issuer must be an https:// URL, so that it publishes its keys" >&2
        return 1
    fi
    # A backup from another Kubernetes cluster has that cluster's URL.
    [[ $(query '.[] | select(.name == "kubernetes") | .url' issuer list) == ?("$url") ]] || cinnabar -q issuer edit kubernetes --url "$url"
    cinnabar -q issuer create kubernetes --url "$url" --replace
    [[ $(query "any(.claims == [\"sub=system:serviceaccount:$namespace:cinnabar-edge\"])" issuer rule list kubernetes) == true ]] ||
        cinnabar -q issuer rule create "kubernetes/$namespace-edges" --service-account "$namespace/cinnabar-edge" --edge \
            "${environments[@]/#/--environment=default/}"
    query '{data: {pin}}' issuer audiences | create configmaps cinnabar-edge-pin
}

set_up() {
    local secret
    create_keys
    until secret=$(api GET secrets/cinnabar-bootstrap 404) && unpack operator.token <<<"$secret" >operator.token && [[ -s operator.token ]]; do
        echo "waiting for operator.token and ca.pem in the Secret cinnabar-bootstrap. In a new cluster, they come once you have confirmed" \
            "the recovery key: see docs/guides/kubernetes.md"
        pause 5
    done
    unpack ca.pem <<<"$secret" >ca.pem
    connect <operator.token
    [[ $(query length account list) != 0 ]] || cinnabar -q account create default
    [[ $(query 'map(.name) == ["default"]' account list) != true || $(query length store list) != 0 ]] ||
        cinnabar -q account quota set --secrets 10000 --stores 1000 >/dev/null
    form_voters
    admit_edges
    pack data ca.pem | create configmaps cinnabar-ca
    # This empty Secret marks the setup as done.
    create secrets cinnabar-setup <<<'{}'
    rm -f operator.token contexts.toml
    echo "the cluster is set up"
}

# Stores the CA and the pin from the chart's values, but only when those change. Otherwise they may predate a CA rotation.
set_up_edges_only() {
    local seed stored
    create_keeper_key edge
    create configmaps cinnabar-edge-pin <<<'{}'
    create configmaps cinnabar-ca <<<'{}'

    seed=$(sha256sum <<<"$EXTERNAL_CA$EXTERNAL_PIN" | cut -c 1-16)
    stored=$(api GET configmaps/cinnabar-edge-pin | jq -r .data.seed)
    [[ $stored != "$seed" ]] || return 0
    jq -n '{data: {"ca.pem": env.EXTERNAL_CA}}' | api PATCH configmaps/cinnabar-ca
    jq -n --arg seed "$seed" '{data: {pin: env.EXTERNAL_PIN, $seed}}' | api PATCH configmaps/cinnabar-edge-pin
} >/dev/null

# Replaces ca.pem with the cluster's current CAs, and prints the fingerprint of the one that issues certificates.
fetch_ca() {
    connect --no-token && cinnabar -q --timeout 10s --format json cluster ca show | jq -er '.authorities[0].fingerprint' &&
        cinnabar -q --timeout 10s cluster ca export >new.pem && mv new.pem ca.pem
}

list_selected_namespaces() {
    [[ -n ${READER_SELECTOR:-} ]] || return 0
    api GET "/api/v1/namespaces?labelSelector=$(jq -rn 'env.READER_SELECTOR | @uri')" |
        jq -r '.items[] | select(.status.phase == "Active") | .metadata.name'
}

# The last known CA is published even while the control plane is down, but the pod is then not ready.
publish() {
    local pin cluster fingerprint signers newest reader selected failed=0 edges=/apis/apps/v1/namespaces/$namespace/daemonsets/cinnabar-edge
    api GET configmaps/cinnabar-ca | jq -j '.data["ca.pem"]' >ca.pem
    pin=$(api GET configmaps/cinnabar-edge-pin)
    IFS=. read -r cluster fingerprint signers < <(jq -r .data.pin <<<"$pin")
    if ! newest=$(fetch_ca); then
        echo "cannot read the current CA. If the control nodes are up, put the output of \`cinnabar cluster ca export\` under ca.pem in" \
            "the ConfigMap $namespace/cinnabar-ca" >&2
        failed=1
    elif [[ $newest != "$fingerprint" ]]; then
        jq ".data.pin = \"$cluster.$newest.$signers\"" <<<"$pin" | api PATCH configmaps/cinnabar-edge-pin
    fi
    sed "s/@AUDIENCE@/cinnabar:$cluster:admission/" /config/edge-identity.json | api PATCH "$edges"

    # One failing namespace must not block the others. `api` logs the error.
    printf %s "cinnabar:$cluster:lookup" >audience
    pack data ca.pem audience | jq '. + {apiVersion: "v1", kind: "ConfigMap", metadata: {name: "cinnabar-ca"}}' >published.json
    for reader in "$namespace" "$@"; do
        api PATCH "/api/v1/namespaces/$reader/configmaps/cinnabar-ca" <published.json || failed=1
    done
    selected=$(list_selected_namespaces) || failed=1
    for reader in $selected; do
        api APPLY "/api/v1/namespaces/$reader/configmaps/cinnabar-ca" <published.json || failed=1
    done

    if ((failed)); then rm -f ready; else touch ready; fi
} >/dev/null

if [[ -n ${EXTERNAL_PIN:-} ]]; then
    set_up_edges_only
else
    marker=$(api GET secrets/cinnabar-setup 404)
    [[ -n $marker ]] || set_up
fi
while true; do
    publish "$@"
    pause 20
done
