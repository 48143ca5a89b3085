# shellcheck shell=bash
# The core tier of `scripts/test`, which reads this file with `.`. It uses only Cargo, Git, bash, grep, sed and coreutils.
#
# `cargo test` runs one test binary at a time, so the cores would idle while the tests of whole clusters wait. Here those run beside the
# other binaries.

# Only a binary that hangs takes this long. The tests of whole clusters need over half of it on two slow cores.
binary_timeout=60m

run_core_tier() {
    local directory binary log
    rm -f "${logs:?}"/*
    stage "build" build_core_tests
    # Most clusters get small log segments. The tests of `init` and `dev`, and the other tiers, use the default size.
    CINNABAR_TEST_SEGMENT_BYTES=2MiB stage "tests" run_test_binaries

    grep -ah '^test result: ' "$logs"/*.log >"$logs/summary"
    passed=$((passed + $(sum passed "$logs/summary")))
    failed=$((failed + $(sum failed "$logs/summary")))

    # Look for proof of success, because a binary that was killed reports nothing.
    while IFS=$'\t' read -r directory binary; do
        log=$(name_log "$directory" "$binary")
        if [[ ! -e $log.ok ]]; then
            echo "== failed: $log"
            grep -avE '^test .* \.\.\. ok$' "$log" || true
            grep -aq '^test result: FAILED' "$log" || failed=$((failed + 1))
        fi
    done <"$logs/binaries"
}

# name_log DIRECTORY BINARY
name_log() {
    echo "$logs/${1##*/}-${2##*/}.log"
}

# Lists the directory and the path of each test binary in `binaries`, in the order in which they start. The longest-running one is first,
# and then those that use only one core, so that the other does not idle at the end.
build_core_tests() {
    local build=(run_cargo test --no-run --locked --message-format json-render-diagnostics)
    local artifact='.*"manifest_path":"([^"]*)/Cargo.toml".*"profile":\{[^}]*"test":true.*"executable":"([^"]*)".*'
    { "${build[@]}" && "${build[@]}" --test isolated; } | sed -nE "s|$artifact|\1\t\2|p" | sort >"$logs/built" &&
        { grep '/out/whole-' "$logs/built" && grep '/out/isolated-' "$logs/built" &&
            grep -vE '/out/(whole|isolated)-' "$logs/built"; } >"$logs/binaries"
}

run_test_binaries() {
    local directory binary running=0
    echo "Each test binary logs to $logs. The tests of whole clusters report near the end."
    # With job control, each job has a process group to stop, and does not ignore SIGINT, which tests send.
    set -m
    while IFS=$'\t' read -r directory binary; do
        ((running++ < 2)) || wait -n
        run_test_binary "$directory" "$binary" </dev/null &
    done <"$logs/binaries"
    set +m
    wait
}

# run_test_binary DIRECTORY BINARY: prints one line. If all tests pass, it creates the file LOG.ok.
run_test_binary() {
    local file=${2##*/} start=$SECONDS result=FAILED log
    log=$(name_log "$@")
    if (cd "$1" && run_tests_in "$2") >"$log" 2>&1 && grep -aq '^test result: ok' "$log"; then
        touch "$log.ok" && result=ok
    fi
    printf '%-6s %-32s %4s tests %4s s\n' "$result" "${1##*/}: ${file%-*}" "$(grep -acE '^test .* \.\.\. (ok|FAILED)' "$log")" $((SECONDS - start))
}

# Each test of a target `isolated` gets a process of its own. An unoptimised cluster takes a tenth of a core while it is idle, so more
# threads would starve the clusters on two slow cores, and their leaders would keep changing.
run_tests_in() {
    local name names code=0 threads=3
    [[ ${1##*/} != whole-* ]] || threads=4
    local run=(timeout --foreground --verbose "$binary_timeout" "$1" --color never --skip heavy_ --test-threads "${RUST_TEST_THREADS:-$threads}")
    [[ ${1##*/} == isolated-* ]] || exec "${run[@]}"

    names=$("$1" --list | sed -n 's/: test$//p') || return 1
    for name in $names; do
        "${run[@]}" --exact "$name" || code=1
    done
    return "$code"
}

describe_other_tiers() {
    echo "Left to the other tiers:"
    echo "  scripts/test --extra   tests with third-party programs, such as wrangler, PostgreSQL and a browser, and these, which need root:"
    sed -nE 's/^test (.*) \.\.\. ignored.*/                           \1/p' "$logs"/*.log
    echo "  scripts/test --full    heavy tests: failover times, faults under load, upgrades, Kubernetes, systemd"
    echo "  scripts/check          the formatter, linters, type checkers, examples in doc comments, and the manual's site"
}
