#!/bin/sh
# Disco wrote this script for this machine only. It downloads discod from a node of the cluster and makes this machine a node, too.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
umask 077
say() { echo "disco: $*" >&2; }
work=$(mktemp -d /var/tmp/disco.XXXXXX)
trap 'rm -rf "$work"' EXIT
cat >"$work/ca.crt" <<'END_OF_CA'
@CA@
END_OF_CA
# This pass allows only the download of programs. It is in a file, because every process can read the arguments of a command.
cat >"$work/pass" <<'END_OF_PASS'
Authorization: Bearer @PASS@
END_OF_PASS
cat >"$work/disco.toml" <<'END_OF_CONFIG'
@CONFIG@
END_OF_CONFIG
case $(uname -m) in
    aarch64 | arm64) digest=@AARCH64@ ;;
    x86_64 | amd64) digest=@X86_64@ ;;
    *) digest=none ;;
esac
[ "$digest" != none ] || { say "there is no discod for $(uname -m)"; exit 1; }
@ONCE@
@IDENTIFY@

# Downloads the program from any manager: only a manager's certificate has the name manager.disco. The digest proves that it is the
# right program.
fetch() { # FROM DIGEST
    curl --http2 --silent --show-error --fail --noproxy '*' --cacert "$work/ca.crt" --connect-to "manager.disco:443:$1" \
        --connect-timeout 5 --max-time 300 -H "@$work/pass" -o "$work/$2" "https://manager.disco/artifact/$2" &&
        echo "$2  $work/$2" | sha256sum -c >/dev/null 2>&1
}
fetched=
pause=1
while [ -z "$fetched" ]; do
    for seed in @SEEDS@; do
        if fetch "$seed" "$digest"; then
            fetched=yes
            break
        fi
        say "no program from $seed yet"
    done
    [ -n "$fetched" ] || sleep $pause
    [ $pause -ge 30 ] || pause=$((pause * 2))
done

# Also download the program for the other architecture, so that every node of the cluster can pass it on to new machines. Try only
# once: the nodes that have it may be unreachable, and this machine does not need it.
other=@AARCH64@
[ "$other" != "$digest" ] || other=@X86_64@
if [ "$other" != none ]; then
    for seed in @SEEDS@; do ! fetch "$seed" "$other" || break; done
    [ -f "$work/$other" ] || say "no node sends $other, the program for the other architecture"
fi

mkdir -p /usr/local/bin /etc/disco
cp "$work/$digest" /usr/local/bin/.discod.new
{
    # Machines with loopback addresses share one network, so each must listen on its own address.
    case $address in 127.*) echo "listen = \"$address\"" ;; esac
    sed -e "s/@ADDRESS@/$address/" -e "s/@INSTANCE@/$instance/" -e '/^instance = ""$/d' "$work/disco.toml"
    [ -z "$zone" ] || printf '\n[labels]\nzone = "%s"\n' "$zone"
} >/etc/disco/.disco.toml.new
@SETUP@
if [ -f "$work/$other" ] && echo "$other  $work/$other" | sha256sum -c >/dev/null 2>&1; then
    # The node runs already, and its data folder belongs to its user. So write there as this user, and not as root.
    @AS_NODE@ sh -c '@KEEP_PROGRAM@' keep "$other" <"$work/$other" || say "cannot keep $other"
fi
