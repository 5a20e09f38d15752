#!/usr/bin/env bash
# Installs the package $1, starts a node as `quorate init` says, upgrades to $2, and purges the package.
# Run it as root in new mount and network namespaces. Overlays keep all changes from the machine.
set -euxo pipefail

scratch=$(mktemp -d)
mount -t tmpfs none "$scratch"
for directory in etc usr var; do
    mkdir "$scratch/$directory" "$scratch/$directory.work"
    mount -t overlay overlay -o "lowerdir=/$directory,upperdir=$scratch/$directory,workdir=$scratch/$directory.work" "/$directory"
done
# Hide the machine's systemd, and any rule that leaves out manual pages.
mount -t tmpfs none /run
rm -f /etc/dpkg/dpkg.cfg.d/*
ip link set lo up
cd "$scratch"

dpkg --install "$1"
test -s /usr/share/man/man1/quorate-admin-restore.1.gz
grep -q transfer-leader /usr/share/bash-completion/completions/quorate
! command -v systemd-analyze || systemd-analyze verify quorate@1.service quorate-proxy.service
quorate init 127.0.0.1
quorate-cluster/hosts/127.0.0.1/install.sh
QUORATE_URL="rediss://admin:$(<quorate-cluster/admin.pass)@127.0.0.1:7001?ssl_ca_certs=quorate-cluster/certs/ca.crt"

# Runs the unit's command as the unit's user, and passes the arguments to the client once the node serves.
with_node() {
    local command
    read -ra command < <(sed -n 's/^ExecStart=//; T; s/%i/1/; s/ .OPTIONS//; p' /usr/lib/systemd/system/quorate@.service)
    setpriv --reuid quorate --regid quorate --clear-groups "${command[@]}" >&2 &
    for _ in {1..100}; do
        quorate status --url "$QUORATE_URL" >&2 && break
        sleep 0.1
    done
    quorate client --url "$QUORATE_URL" "$@" || true
    kill $!
    wait $!
}

# Does the same for the proxy, with the book's options.
with_proxy() {
    local command proxy
    read -ra command < <(sed -n 's/^ExecStart=//; T; s/ .OPTIONS//; p' /usr/lib/systemd/system/quorate-proxy.service)
    install -m 644 quorate-cluster/certs/ca.crt /etc/quorate/ca.crt
    setpriv --reuid quorate --regid quorate --clear-groups "${command[@]}" --url rediss://127.0.0.1:7001 --cacert /etc/quorate/ca.crt >&2 &
    proxy=$!
    QUORATE_URL="redis://admin:$(<quorate-cluster/admin.pass)@127.0.0.1:6379" with_node "$@"
    kill $proxy
    wait $proxy
}

[[ $(with_proxy incr starts) == 1 ]]
dpkg --install "$2"
[[ $(with_node incr starts) == 2 ]]
dpkg --purge quorate
[[ ! -e /usr/bin/quorate && ! -e /usr/lib/systemd/system/quorate@.service ]]
dpkg --install "$1"
[[ $(with_node incr starts) == 3 ]]
