#!/bin/sh
# Installs one node's files and starts it. Run it as root on that node's host.
# `quorate init` writes a copy for each host, and fills in these two values.
set -eu
id=
archive=

cd "$(dirname "$0")"
if [ -e /etc/quorate/cluster.yaml ]; then
    echo "/etc/quorate/cluster.yaml exists, so this host has a node already: nothing was changed" >&2
    exit 1
fi
if [ ! -x /usr/bin/quorate ]; then
    echo "/usr/bin/quorate is missing: install the package or the binary first" >&2
    exit 1
fi
getent passwd quorate >/dev/null ||
    useradd --system --user-group --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate

# The node can read its configuration and keys, but cannot change them.
install -d -m 750 -g quorate /etc/quorate /etc/quorate/certs
(cd etc && find . -type f -exec install -D -m 640 -g quorate {} /etc/quorate/{} \;)
install -d -m 700 -o quorate -g quorate /var/lib/quorate
[ -e /usr/lib/systemd/system/quorate@.service ] || install -D -m 644 -t /etc/systemd/system quorate@.service
if [ -n "$archive" ]; then
    [ -d "$archive" ] || install -d -m 700 -o quorate -g quorate "$archive"
    mkdir -p /etc/systemd/system/quorate@.service.d
    printf '[Service]\nReadWritePaths="%s"\n' "$archive" >/etc/systemd/system/quorate@.service.d/archive.conf
fi

if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl enable --now "quorate@$id"
    echo "Node $id is running. Delete $PWD, which has its key."
else
    echo "systemd is not running. Start this as the user quorate, and delete $PWD:"
    echo "quorate node --id $id --config /etc/quorate/cluster.yaml $(sed -n 's/^OPTIONS=//p' etc/options 2>/dev/null)"
fi
