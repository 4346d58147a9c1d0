#!/bin/sh
# Installs `disco` and `discod` from the archives that `scripts/release` makes. It needs no Rust:
#
#     sh install.sh [--from FOLDER|URL] [--to FOLDER] [--no-builder]
#
# --from: where SHA256SUMS and the archives are. Default: the folder of this script if it has SHA256SUMS, and otherwise the address at which
# this release is published.
# --to: where the programs go. Default: /usr/local/bin for root, ~/.local/bin for everybody else.
# --no-builder: leaves out the images for builds on nodes.
#
# The old programs are replaced only after the new ones have been fully downloaded, checked against SHA256SUMS and test-run. The checksums
# come from the same place as the archives, so they detect damaged files, but not a compromised server. Use https, so that the files cannot
# be changed in transit.
set -eu
# If CDPATH is set, `cd` may print the path of the folder.
unset CDPATH

# The download address of this release. scripts/release fills it in.
published_at=''

fail() {
    printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
    exit 1
}

need() {
    command -v "$1" >/dev/null || fail "there is no \`$1\` on this machine" "install it with the system's package manager, then run this again"
}

# Prints this machine's platform in the form that the archives' names use.
platform() {
    case $(uname -s)-$(uname -m) in
        Linux-x86_64 | Linux-amd64) echo linux-x86_64 ;;
        Linux-aarch64 | Linux-arm64) echo linux-aarch64 ;;
        Darwin-x86_64) echo macos-x86_64 ;;
        Darwin-arm64) echo macos-aarch64 ;;
        Linux-armv* | Linux-i?86) fail "there are no programs for Linux on $(uname -m), which is a 32-bit system" "use a 64-bit system" ;;
        *) fail "there are no programs for $(uname -s) on $(uname -m), only for Linux and macOS on x86_64 and aarch64" "run this on a Linux machine, or in a virtual machine" ;;
    esac
}

# fetch_with_wget URL FILE: fails if a download that began with https was redirected to another protocol. wget has no option for that, so
# this function checks the response headers afterwards.
fetch_with_wget() {
    wget -q -S -O "$2" "$1" 2>"$new/headers" || return
    case $1 in
        https://*) ! grep -i '^ *location:[[:space:]]*[a-z][a-z0-9+.-]*:' "$new/headers" | grep -qiv '^ *location:[[:space:]]*https:' ;;
    esac
}

# fetch NAME: copies or downloads this file of the release into $new.
fetch() {
    case $from in
        http://* | https://*)
            if command -v curl >/dev/null; then
                # A redirect must not lead from https to http.
                curl -fsSL --proto-redir =https --connect-timeout 20 -o "$new/$1" "$from/$1"
            elif command -v wget >/dev/null; then
                fetch_with_wget "$from/$1" "$new/$1"
            else
                fail "there is neither \`curl\` nor \`wget\` on this machine" "install one of them, or download the release and name its folder with --from"
            fi || fail "cannot download $from/$1" "check the address and the network, then run this again; a redirect must lead to an https address"
            ;;
        *)
            [ -f "$from/$1" ] || fail "there is no file $from/$1" "name the folder or the URL of the release: --from https://…"
            cp "$from/$1" "$new/$1" || fail "cannot copy $from/$1 to $to" "make room there, or choose another folder with --to"
            ;;
    esac
}

main() {
    usage="sh install.sh [--from FOLDER|URL] [--to FOLDER] [--no-builder]"
    with_builder=yes
    # If a shell reads this script from a pipe, `$0` is the name of the shell. In that case, do not default to the current folder: it may
    # contain other users' files.
    case ${0##*/} in install.sh) from=$(dirname "$0") ;; *) from= ;; esac
    if [ -z "$from" ] || [ ! -f "$from/SHA256SUMS" ]; then from=${published_at:-$from}; fi
    if [ "$(id -u)" = 0 ]; then to=/usr/local/bin; else to=${HOME-}/.local/bin; fi
    while [ $# -gt 0 ]; do
        case $1 in
            --from | --to) [ $# -ge 2 ] || fail "$1 needs a value" "$usage" ;;
            --no-builder) with_builder=; shift; continue ;;
            -h | --help) echo "$usage"; exit ;;
            *) fail "there is no option \`$1\`" "$usage" ;;
        esac
        if [ "$1" = --from ]; then from=${2%/}; else to=$2; fi
        shift 2
    done
    [ -n "$from" ] || fail "this script does not know where the release is" "name the folder or the URL: --from https://…"
    platform=$(platform)
    need tar
    need gzip
    # Older releases of macOS have only `shasum`.
    if ! command -v sha256sum >/dev/null && command -v shasum >/dev/null; then sha256sum() { shasum -a 256; }; fi
    need sha256sum

    # The new programs are prepared inside the target folder, because only a rename within one file system is atomic.
    { mkdir -p "$to" && to=$(cd "$to" && pwd) && new=$(mktemp -d "$to/.disco-install.XXXXXX"); } \
        || fail "cannot write to $to" "choose another folder with --to, or run this as root"
    trap 'rm -rf "$new"' EXIT
    # Without these two lines, some shells do not remove the folder when they are killed by a signal.
    trap 'exit 130' INT
    trap 'exit 143' HUP TERM
    # Detect a node by its systemd unit, and not by the files in /etc/disco, which not every user can see.
    if [ "$to" = /usr/local/bin ] && [ -e /etc/systemd/system/disco.service ]; then
        fail "this machine is a node of a cluster and runs $to/discod" "replace it with \`disco upgrade\`, or choose another folder with --to"
    fi
    for program in disco discod; do
        [ ! -d "$to/$program" ] || fail "$to/$program is a folder" "choose another folder with --to"
    done

    fetch SHA256SUMS
    line=$(grep "^[0-9a-f]*  disco-[^/ ]*-$platform\.tar\.gz\$" "$new/SHA256SUMS") \
        || fail "SHA256SUMS names no archive for $platform" "get SHA256SUMS from the release again"
    [ "$(echo "$line" | grep -c .)" = 1 ] \
        || fail "SHA256SUMS names more than one archive for $platform" "put each release into a folder of its own"
    archive=${line##* }
    # The nodes may have another architecture than this machine, so take the builder images of all.
    builders=
    [ -z "$with_builder" ] || builders=$(grep '^[0-9a-f]*  disco-builder-[a-z0-9_]*\.tar$' "$new/SHA256SUMS" | cut -d' ' -f3)
    for file in "$archive" $builders; do
        if [ "$file" != "$archive" ] && [ -d "$from" ] && [ ! -e "$from/$file" ]; then
            echo "hint: there is no $from/$file; builds on nodes of that architecture need it in $to"
            continue
        fi
        fetch "$file"
        grep -qxF "$(sha256sum <"$new/$file" | cut -d' ' -f1)  $file" "$new/SHA256SUMS" \
            || fail "$file is damaged: its SHA-256 is not the one in SHA256SUMS" "get both files from the release again"
    done

    name=${archive%.tar.gz}
    tar -xzf "$new/$archive" -C "$new" --no-same-owner || fail "cannot unpack $archive in $to" "make room there, or choose another folder with --to"
    set -- "$new/$name"/discod* "$new/$name/disco"
    chmod 755 "$@"
    { version=$("$new/$name/disco" --version) && { [ "${platform%-*}" = macos ] || "$new/$name/discod" --version >/dev/null; }; } \
        || fail "the new programs do not run in $to" "if that file system is mounted with \`noexec\`, choose another folder with --to"
    # Flush the new files first, because otherwise the rename could reach the disk before their contents. If `sync` does not accept file
    # names, flush everything.
    sync "$@" 2>/dev/null || sync
    for other in "$to"/discod-*; do
        [ ! -e "$other" ] || [ -e "$new/$name/${other##*/}" ] \
            || echo "hint: $other is not updated, but \`disco\` installs it on nodes of that architecture: replace or remove it"
    done
    mv -f "$@" "$to/" || fail "cannot replace the programs in $to" "run this again as their owner"
    for file in $builders; do
        [ ! -e "$new/$file" ] || { chmod 644 "$new/$file" && mv -f "$new/$file" "$to/"; }
    done
    # `man` looks beside each folder `bin` in PATH.
    [ "${to##*/}" != bin ] || for page in "$new/$name"/man/*; do
        pages=${to%/*}/share/man/man${page##*.}
        [ ! -e "$page" ] || { mkdir -p "$pages" && cp "$page" "$pages/"; } 2>/dev/null || echo "hint: cannot put the man page into $pages"
    done
    echo "installed in $to: $version"

    found=$(command -v disco || true)
    case $found in
        "$to/disco") ;;
        '') echo "hint: $to is not in PATH; add this line to your shell's profile: export PATH=\"$to:\$PATH\"" ;;
        *) echo "hint: \`disco\` still means $found, because that folder comes before $to in PATH" ;;
    esac
}

# All work starts in this last line. So if the download of this script is cut off, the shell installs nothing.
main "$@"
