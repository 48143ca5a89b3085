# shellcheck shell=bash
# The parts of `scripts/test --full`, which reads this file with `.`. docs/internals/testing.md describes them.

# shellcheck disable=SC2034
all_parts=(failover drills capacity procedures clients ecosystem rotator simulation upgrade keepers gateway kubernetes helm systemd laptop macos
    tools libraries)

# The heavy tests of each part. `drills` takes all others, so that no new test is left out.
declare -A filters=(
    [failover]='test(/^cluster::(faults|network|full_disk|stalls|elections)::/)'
    [capacity]='test(/^cluster::(memory::|tables::|restore::heavy_large_cluster|rotation::heavy_rotation_and_reseal_are_invisible)/)'
    [procedures]='test(/^cluster::manual::/)'
    [clients]='((binary(=clients) - test(/^(keepers|libraries)::/)) | (package(tests) & test(/^api::/)))'
    [ecosystem]='(binary(=clients) & test(/^(imports|vault|writers)::/))'
    [rotator]='(binary(=clients) & test(/^rotator::/))'
    [libraries]='(binary(=clients) & test(/^libraries::/))'
    [simulation]='package(simulation)'
    [laptop]='test(/^process::client_only::/)'
    [upgrade]='test(/^cluster::rolling::/)'
)

# run_parts PART...: a part that fails does not stop the others.
run_parts() {
    local part broken=()
    export CINNABAR_DRILL_SEED=${CINNABAR_DRILL_SEED:-$SRANDOM} CINNABAR_BINARY=${CINNABAR_BINARY:-$(target_folder)/debug/cinnabar}
    echo "To repeat this run, set CINNABAR_DRILL_SEED=$CINNABAR_DRILL_SEED"
    for part in "$@"; do
        stage "$part" "part_$part" || broken+=("$part")
    done
    ((${#broken[@]} == 0)) || { echo "Failed parts: ${broken[*]}" >&2 && return 1; }
}

# run_heavy FILTER OPTION...
run_heavy() {
    run_nextest full --run-ignored all -E "$@"
}

# Counts a command as one test.
count() {
    if "$@" </dev/null; then
        passed=$((passed + 1))
    else
        failed=$((failed + 1))
        return 1
    fi
}

# These tests assert how long writes pause, so they run one at a time.
part_failover() {
    run_heavy "${filters[failover]}" --test-threads 1 --success-output immediate
}

part_drills() {
    run_heavy "not ($(IFS='|' && echo "${filters[*]}"))"
}

# Without optimisation, filling a cluster takes longer than a test may run. `helm` reuses this build.
part_capacity() {
    CINNABAR_PROFILE=release build_cinnabar &&
        CINNABAR_BINARY=$(CINNABAR_PROFILE=release cinnabar_binary) run_heavy "${filters[capacity]}" --success-output immediate
}

part_procedures() {
    run_heavy "${filters[procedures]}"
}

# wrangler moves its calls from time to time, and users install the newest.
part_clients() {
    CINNABAR_WRANGLER=latest scripts/lib/clients && run_heavy "${filters[clients]} - ${filters[ecosystem]} - ${filters[rotator]}"
}

part_ecosystem() {
    install_ecosystem && run_heavy "${filters[ecosystem]}"
}

install_ecosystem() {
    local clients ansible=ansible==10.7.0 packages=(vault=2.0.1 opentofu=1.11.5 terraform-provider-vault=5.9.0 grpcurl=1.9.3 go-sops=3.13.1 age=1.3.1)
    clients=$(target_folder)/clients
    install_once "$clients/ecosystem" "${packages[*]}" install_conda "${packages[@]}" &&
        install_once "$clients/python-ansible" "$ansible" python3 -m pip install --quiet --no-compile "$ansible" --target &&
        install_debian "$clients/go" golang-go golang-{github-golang-protobuf-1-5,google-grpc,github-google-uuid}-dev protoc-gen-go{,-grpc}
}

part_rotator() {
    local mysql=(mysql-server=9.6.0 mysql-client=9.6.0)
    install_debian "$(target_folder)/clients/databases" mariadb-server redis-server &&
        install_once "$(target_folder)/clients/mysql" "${mysql[*]}" install_conda "${mysql[@]}" &&
        install_postgres 16.4 && install_postgres 17 &&
        run_heavy "${filters[rotator]}" --test-threads 1 --success-output immediate
}

# install_postgres VERSION: 16.4 forgets a user's role when a pool resets its connection, and 17 has the stricter CREATEROLE. PostgreSQL
# must know the directory in which it will end up.
install_postgres() {
    local directory
    directory=$(target_folder)/clients/postgres-$1
    install_once "$directory" "postgresql=$1" install_conda --relocate-prefix "$directory/files" "postgresql=$1"
}

part_simulation() {
    run_heavy "${filters[simulation]}" && count "$(target_folder)/debug/simulate" --seeds 20 --from "$CINNABAR_DRILL_SEED"
}

report_missing_history() {
    echo "test: this clone lacks the released commit. Fetch its whole history." >&2
    return 1
}

# Prints the path of the last release's binary. It is built once, unless CINNABAR_RELEASE_BINARY names it.
install_release() {
    local commit directory
    [[ -z ${CINNABAR_RELEASE_BINARY:-} ]] || { realpath "$CINNABAR_RELEASE_BINARY" && return; }
    commit=$(last_release)
    git cat-file -e "$commit" || report_missing_history || return 1
    directory=$(target_folder)/clients/release-$commit
    install_once "$directory" "Cinnabar $commit" build_release "$commit" >&2 && echo "$directory/cinnabar"
}

part_upgrade() {
    local binary
    binary=$(install_release) || return 1
    CINNABAR_RELEASE_BINARY=$binary run_heavy "${filters[upgrade]}" --success-output immediate && count scripts/system/try-release "$binary"
}

# build_release COMMIT DIRECTORY: it needs a build directory of its own, because cargo would take its crates for today's.
build_release() (
    unset CARGO_TARGET_DIR CINNABAR_PROFILE
    git archive --prefix source/ "$1" | tar -x -C "$2" && cd "$2/source" && build_cinnabar && mv "$(cinnabar_binary)" "$2" && rm -rf "$2/source"
)

part_keepers() {
    count scripts/system/try-keepers --binary "$CINNABAR_BINARY"
}

part_gateway() {
    count scripts/system/try-gateway
}

part_kubernetes() {
    local binary failed_here=0
    count scripts/system/check-kubernetes || failed_here=1
    count scripts/system/check-delivery || failed_here=1
    binary=$(install_release) && count scripts/system/check-chart "$binary" && return "$failed_here"
}

part_helm() {
    count env -u CINNABAR_BINARY scripts/system/try-helm
}

part_systemd() {
    count scripts/system/try-systemd
}

# Repeats the quick tests of remote readers, logins and management commands with the client-only build.
part_laptop() {
    local builds modules='api::(access|apply|audit|connecting|environments|fields|remote)|cluster::(contexts|storage)|people|proxies'
    modules+='|process::(apps|imports|pipes|rendering|sign_in)'
    builds=$(target_folder)/client-only/both

    build_client && install -D tests/client/choose-build.sh "$builds/cinnabar" &&
        ln -sf "$(client_binary)" "$builds/client" && ln -sf "$(realpath "$CINNABAR_BINARY")" "$builds/full" &&
        CINNABAR_CLIENT_BINARY=$(client_binary) run_heavy "${filters[laptop]}" &&
        CINNABAR_BINARY=$builds/cinnabar run_nextest ci --test-threads 4 -E "package(tests) & test(/^($modules)::/)"
}

# The quick tier takes the Rust library from the workspace, because building its package takes minutes.
part_libraries() {
    local driver
    driver=$(target_folder)/libraries/debug/driver
    count scripts/system/install-libraries && CINNABAR_RUST_DRIVER=$driver run_heavy "${filters[libraries]}" &&
        CINNABAR_RUST_DRIVER=$driver run_nextest ci --test-threads 2 -E "${filters[libraries]}"
}

part_macos() {
    count scripts/system/check-macos
}

part_tools() {
    local built
    built=$(target_folder)/debug
    cargo build --locked --workspace --bins &&
        run_nextest default --workspace -E 'package(bench)' &&
        count "$built/bench-api" --writers 1 --seconds 1 --secrets 10 &&
        count "$built/bench-dashboard" --secrets 10 --nodes 2 --rounds 1
}
