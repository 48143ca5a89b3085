# shellcheck shell=bash
# Calls the Kubernetes API. Secrets travel through pipes, because arguments are visible on the host.
set -euo pipefail
shopt -s inherit_errexit
umask 077
namespace=$(cat /api/namespace)

# api METHOD PATH [STATUS]: sends stdin with POST, PATCH and APPLY, and prints the response. The error STATUS counts as an empty response.
# PATH is a resource in this namespace unless it starts with a slash.
api() {
    local path=$2 body=() response
    [[ $path == /* ]] || path=/api/v1/namespaces/$namespace/$path
    [[ $1 != POST ]] || body=(--header 'Content-Type: application/json' --data-binary @-)
    [[ $1 != PATCH ]] || body=(--header 'Content-Type: application/strategic-merge-patch+json' --data-binary @-)
    if [[ $1 == APPLY ]]; then
        body=(--request PATCH --header 'Content-Type: application/apply-patch+yaml' --data-binary @-)
        path+='?fieldManager=cinnabar-setup&force=true'
    fi
    response=$(curl --silent --show-error --max-time 60 --noproxy '*' --cacert /api/ca.crt --write-out '%{http_code}' --request "$1" \
        --header @<(echo "Authorization: Bearer $(</api/token)") "${body[@]}" "https://kubernetes.default.svc$path") || return
    case ${response: -3} in
        2??) echo "${response%???}" ;;
        "${3:-}") ;;
        *) echo "$1 $path: the Kubernetes API returned ${response: -3}" >&2 && return 1 ;;
    esac
}

# pack FIELD FILE...: prints an object whose FIELD maps the names of the files to their contents.
pack() {
    local file files=()
    for file in "${@:2}"; do files+=(--rawfile "${file##*/}" "$file"); done
    jq -n "${files[@]}" "{$1: \$ARGS.named}"
}

# unpack KEY: prints a value of the Secret on stdin.
unpack() {
    jq -j --arg key "$1" '.data[$key] // "" | @base64d'
}
