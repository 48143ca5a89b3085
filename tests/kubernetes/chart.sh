# shellcheck shell=bash
# Drives the Helm chart in a simulated cluster. Scripts read this file with `.`, after simulate.sh.

step() {
    echo "== $1 ($SECONDS s)"
}

# fails_with TEXT COMMAND...
fails_with() {
    local output
    if output=$("${@:2}" 2>&1); then echo "this should have failed: ${*:2}" >&2 && return 1; fi
    [[ $output == *"$1"* ]] || { echo "expected \"$1\" in: $output" >&2 && return 1; }
}

# holds FILTER COMMAND...: checks a command's JSON.
holds() {
    cinnabar --format json "${@:2}" | jq -e "$1" >/dev/null
}

# has_logged NAMESPACE/POD_PREFIX TEXT
has_logged() {
    grep -qF "$2" "logs/$1"*
}

upgrade() {
    helm upgrade cinnabar deploy/helm --namespace cinnabar --wait --timeout 10m "$@" >/dev/null
}

has_edges() {
    holds "map(select(.role == \"edge\" and .revoked == null)) | length == $1" node list
}

has_finding() {
    [[ $(cinnabar --format json doctor) == *"\"$1\""* ]]
}

# Stands in for a load balancer, and connects the CLI with the bootstrap Secret.
connect() {
    local file
    kubectl -n cinnabar get pods -l app=cinnabar-control -o json | jq -r '.items[].status.podIP + " secrets.example.com"' >>"${work:?}/hosts"
    for file in operator.token ca.pem; do
        kubectl -n cinnabar get secret cinnabar-bootstrap -o json | jq -j ".data[\"$file\"] | @base64d" >"./$file"
    done
    rm -f "$CINNABAR_CONFIG"
    cinnabar -q context add prod --control secrets.example.com:7400 --ca ca.pem <operator.token
    kubectl -n cinnabar delete secret cinnabar-bootstrap
}

# secret_has NAME KEY VALUE
secret_has() {
    [[ $(kubectl -n shop get secret "$1" -o json | jq -j --arg key "$2" '.data[$key] | @base64d') == "$3" ]]
}

# in_render COMMAND...: runs a command in the pod of render-secret.yaml.
in_render() {
    local pod
    pod=$(kubectl -n shop get pods -l app=shop-secrets -o jsonpath='{.items[0].metadata.name}')
    run_in "shop/$pod" render "$@"
}

# pod_reads VALUE [HOST]: reads with a pod's token.
pod_reads() {
    local edge=https://${2:-cinnabar-edge.cinnabar.svc}:7500
    [[ $(in_render cinnabar get shop DB --raw --timeout 5s --edge "$edge" --ca /identity/ca.pem --token-file /identity/token) == "$1" ]]
}

restart_render() {
    kubectl -n shop delete pods -l app=shop-secrets >/dev/null
}

stop_edges() {
    kubectl -n cinnabar patch daemonset cinnabar-edge -p '{"spec": {"template": {"spec": {"nodeSelector": {"stop": "all"}}}}}'
    kubectl -n cinnabar wait --for=delete --timeout=5m pods -l app=cinnabar-edge
}

start_edges() {
    kubectl -n cinnabar patch daemonset cinnabar-edge -p '{"spec": {"template": {"spec": {"nodeSelector": {"stop": null}}}}}'
    kubectl -n cinnabar rollout status daemonset cinnabar-edge >/dev/null
}
