#!/bin/sh
# Starts the node of this pod. The working directory holds the files of the ConfigMap.
set -eu

ordinal=${POD_NAME##*-}
id=$((ordinal + 1))
if [ "$ordinal" -lt "$FOUNDERS" ]; then
    exec quorate --role node --id "$id"
fi

if [ -f "id-$ordinal" ]; then
    id=$(cat "id-$ordinal")
fi
# A member ignores --join. The founders share the work of admitting new nodes.
exec quorate --role node --id "$id" --host "$POD_NAME.$PEER_DOMAIN" \
    --join "${POD_NAME%-*}-$((ordinal % FOUNDERS)).$PEER_DOMAIN:7101"
