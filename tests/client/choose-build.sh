#!/bin/sh
# Stands in for `cinnabar` in the part `laptop` of the full tier, beside the links `full` and `client`. The full build runs the cluster and
# checks its files, and the client runs everything else.
choose_build() {
    while :; do
        case ${1:-} in
            -a | -c | --account | --context | --format | --timeout) shift 2 ;;
            -q | -v | server) shift ;;
            *) break ;;
        esac
    done

    case "$* " in
        "control "* | "edge "* | "dev "* | "init "* | "join "* | "gateway "* | "token recover "*) build=full ;;
        "cluster init "* | "cluster take-over "*) build=full ;;
        "audit verify "* | "backup verify "* | "backup restore "* | *" --from-data "* | "config "*"--role "[ce]*) build=full ;;
        *) build=client ;;
    esac
}

choose_build "$@"
exec "${0%/*}/$build" "$@"
