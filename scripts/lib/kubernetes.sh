# shellcheck shell=bash
# Runs the control plane of Kubernetes in the current directory, and follows the manual against it. Scripts read this file with `.`.

# wait_for WHAT COMMAND...: repeats COMMAND until it succeeds, for at most five minutes.
wait_for() {
    local end=$((SECONDS + 300))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < end)) || { echo "waited in vain for $1" >&2 && return 1; }
        command sleep 0.5
    done
}

# start_api_server ADDRESS OPTION...
start_api_server() {
    kube-apiserver --etcd-servers="http://$1:2379" --bind-address="$1" --advertise-address="$1" \
        "${@:2}" --cert-dir=certs --token-auth-file=tokens.csv --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24 \
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key >>apiserver.log 2>&1 &
    echo $! >apiserver.pid
}

# start_kubernetes ADDRESS CONTROLLERS API_SERVER_OPTION...
start_kubernetes() {
    local token
    token=$(openssl rand -hex 16)
    openssl genrsa -out accounts.key 2048 2>/dev/null
    echo "$token,admin,1,system:masters" >tokens.csv
    etcd --data-dir etcd --unsafe-no-fsync --listen-client-urls "http://$1:2379" --advertise-client-urls "http://$1:2379" \
        --listen-peer-urls "http://$1:2380" >etcd.log 2>&1 &
    start_api_server "$1" "${@:3}" --service-account-issuer=https://kubernetes.default.svc
    jq -n --arg server "https://$1:6443" --arg ca "$PWD/certs/apiserver.crt" --arg token "$token" '{
        apiVersion: "v1", kind: "Config", "current-context": "local",
        clusters: [{name: "local", cluster: {server: $server, "certificate-authority": $ca}}],
        users: [{name: "admin", user: {token: $token}}],
        contexts: [{name: "local", context: {cluster: "local", user: "admin"}}]}' >"$KUBECONFIG"
    wait_for "the API server" command kubectl get --raw /readyz
    kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port=0 --service-account-private-key-file=accounts.key \
        --controllers="$2" --root-ca-file=certs/apiserver.crt >controllers.log 2>&1 &
    kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port=0 >scheduler.log 2>&1 &
}

# print_blocks HEADING LANGUAGE: prints the code in a section of $page.
print_blocks() {
    awk -v heading="## $1" -v fence="\`\`\`$2" '/^## / { inside = $0 == heading } /^```/ { code = $0 == fence; next } inside && code' "${page:?}"
}

# follow HEADING: runs the blocks of a section of $page.
follow() {
    echo "== $1"
    print_blocks "$1" sh >section.sh
    [[ -s section.sh ]]
    # shellcheck source=/dev/null
    . ./section.sh </dev/null
}
