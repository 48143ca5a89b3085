# shellcheck shell=bash
# Runs Kubernetes clusters with simulated machines. Scripts read this file with `.`, after scripts/lib/kubernetes.sh.

# isolate ARGUMENT...: runs the script again with its own network, mounts and process tree, so that nothing outlives it. Then enters a new
# directory `$work`, whose file `hosts` has the names that resolve outside Kubernetes.
isolate() {
    local program
    if [[ ${1:-} != --isolated ]]; then
        has_root || { echo "$(basename "$0") needs root, to give each pod a network." >&2 && exit 1; }
        for program in /usr/bin/{jq,curl} openssl python3 ip; do need "$program" "Install it from your distribution."; done
        [[ -n ${CINNABAR_BINARY:-} ]] || build_cinnabar
        work=$(mktemp -d)
        CINNABAR_BINARY=$(realpath "${CINNABAR_BINARY:-$(cinnabar_binary)}") \
            unshare --net --pid --fork --kill-child --mount-proc "scripts/system/$(basename "$0")" --isolated "$work" "$@" ||
            { echo "$(basename "$0"): failed; the logs are in $work" >&2 && exit 1; }
        rm -rf "$work"
        exit
    fi

    checkout=$PWD
    work=$2
    cd "$work" || exit
    install -D "$CINNABAR_BINARY" images/0.5.0/cinnabar
    unset "${!CINNABAR_@}" {http,https,all,no}_proxy {HTTP,HTTPS,ALL,NO}_PROXY
    export HOME=$work PATH=$work/images/0.5.0:$PATH CINNABAR_CONFIG=$work/contexts.toml

    echo 127.0.0.1 localhost >hosts
    mount --bind hosts /etc/hosts
    mount -t tmpfs none /run
    ip link set lo up
    ip link add pods address 02:00:00:00:00:01 type bridge
    ip link set pods up
}

simulated_options=(--endpoint-reconciler-type=none --disable-admission-plugins=TaintNodesByCondition)

# simulate_cluster NUMBER API_SERVER_OPTION...: starts Kubernetes with tests/kubernetes/kubelet.py in the directory cluster-NUMBER, and
# enters it.
simulate_cluster() {
    local number controllers=statefulset,daemonset,deployment,replicaset,serviceaccount,serviceaccount-token,root-ca-cert-publisher
    controllers+=,persistentvolume-binder,pvc-protection,garbagecollector,namespace,disruption
    mkdir "$work/cluster-$1"
    use_cluster "$1"
    ln -s "$checkout/deploy" .
    start_kubernetes "127.0.1.$1" "$controllers" "${simulated_options[@]}" "${@:2}"
    python3 "$checkout/tests/kubernetes/kubelet.py" "$1" >kubelet.log 2>&1 &

    for number in {1..30}; do
        jq -n --arg n "$number" '{apiVersion: "v1", kind: "PersistentVolume", metadata: {name: $n},
            spec: {capacity: {storage: "20Gi"}, accessModes: ["ReadWriteOnce"], hostPath: {path: "/unused"}}}'
    done | command kubectl create -f - >/dev/null
}

use_cluster() {
    cd "$work/cluster-$1" && export KUBECONFIG=$PWD/kubeconfig
}

# add_machine NAME [LABELS_AS_JSON]: a machine with labels is also tainted, so that it gets only an edge.
add_machine() {
    jq -n --arg name "$1" --argjson labels "${2:-null}" '{apiVersion: "v1", kind: "Node",
        metadata: {name: $name, labels: ({"kubernetes.io/os": "linux", "kubernetes.io/hostname": $name[:63] | rtrimstr(".")} + $labels)},
        spec: {taints: [$labels // empty | {key: "special", effect: "NoSchedule"}]},
        status: {capacity: {cpu: 8, memory: "16Gi", pods: 100}, conditions: [{type: "Ready", status: "True"}]}}' |
        command kubectl create -f - >/dev/null
}

# delete_machine NAME: also deletes its pods, for which Kubernetes would wait a minute.
delete_machine() {
    command kubectl delete node "$1" >/dev/null
    command kubectl delete pods --all-namespaces --field-selector "spec.nodeName=$1" --wait=false >/dev/null
}

# run_in NAMESPACE/POD CONTAINER COMMAND...: stands in for `kubectl exec`.
run_in() {
    [[ $(cat "pods/$1/running" 2>/dev/null) == "$2" ]] || { echo "$1 has no container $2 that runs" >&2 && return 1; }
    "pods/$1/$2.sh" "${@:3}"
}
