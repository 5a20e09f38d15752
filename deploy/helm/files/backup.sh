#!/bin/sh
# Writes and verifies a backup, and then deletes all but the latest $KEEP.
set -eu

# The nodes may require a client certificate.
if [ -e ../tls/tls.crt ]; then
    set -- --cert ../tls/tls.crt --key ../tls/tls.key
fi

rm -rf "$BACKUPS/partial"
quorate --role admin --user admin --password-file ../auth/admin-password "$@" backup "$BACKUPS/partial"
quorate --role admin verify-backup "$BACKUPS/partial"
mv -T "$BACKUPS/partial" "$BACKUPS/backup-$(date -u +%Y%m%dT%H%M%S.%3NZ)"
find "$BACKUPS" -maxdepth 1 -name 'backup-*' | sort | head -n "-$KEEP" | xargs -r rm -r
