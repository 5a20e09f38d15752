#!/bin/sh
# Starts the node of this pod. The working directory holds the files of the ConfigMap.
set -eu

ordinal=${POD_NAME##*-}
id=$((ordinal + 1))

# A node with an empty volume joins through any other founder. A member ignores --join.
members=
for other in $(seq 0 $((FOUNDERS - 1))); do
    [ "$other" -eq "$ordinal" ] || members=${members:+$members,}${POD_NAME%-*}-$other.$PEER_DOMAIN:7101
done

if [ "$ordinal" -lt "$FOUNDERS" ]; then
    # Without --join, founders with empty volumes form a new cluster.
    [ -f formed ] || members=
    exec quorate --role node --id "$id" ${members:+--join "$members"}
fi

if [ -f "id-$ordinal" ]; then
    id=$(cat "id-$ordinal")
fi
exec quorate --role node --id "$id" --host "$POD_NAME.$PEER_DOMAIN" --join "$members"
