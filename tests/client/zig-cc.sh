#!/usr/bin/env bash
# The C compiler and linker of `scripts/system/check-macos`.
#
# zig knows the symbols of macOS's C library, so a call that macOS lacks fails to link. It has no frameworks, of which the client needs two
# to read the keychain's CAs. A linker needs only their paths and symbols, so this script lists those that the inputs use.
set -euo pipefail

arguments=()
inputs=()
frameworks=()
while (($# > 0)); do
    case $1 in
        -framework) frameworks+=("$2") && shift ;;
        -arch) shift ;;
        # zig names targets differently, and nothing calls libiconv.
        --target=* | -mmacosx-version-min=* | -liconv) ;;
        *.rlib | *.o) inputs+=("$1") && arguments+=("$1") ;;
        *.S) arguments+=(-include "${0%/*}/no-unwind.h" "$1") ;;
        *) arguments+=("$1") ;;
    esac
    shift
done

declare -A prefixes=([CoreFoundation]=CF [Security]='(Sec|SSL|CMS|Authorization)')
for framework in "${frameworks[@]}"; do
    symbols=$(grep --no-filename --text --null-data -xE "_k?${prefixes[$framework]}[A-Za-z0-9_]+" "${inputs[@]}" | sort -zu | tr '\0' ,)
    cat >"$ZIG_LOCAL_CACHE_DIR/lib$framework.tbd" <<END
--- !tapi-tbd
tbd-version: 4
targets: [ arm64-macos ]
install-name: '/System/Library/Frameworks/$framework.framework/Versions/A/$framework'
exports:
  - targets: [ arm64-macos ]
    symbols: [ ${symbols%,} ]
...
END
    arguments+=("-L$ZIG_LOCAL_CACHE_DIR" "-l$framework")
done

exec zig cc -target aarch64-macos -fno-sanitize=undefined "${arguments[@]}"
