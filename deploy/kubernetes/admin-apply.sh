#!/bin/sh
# Runs `quorumcache admin apply` in a pod, because only pods reach the nodes: sh admin-apply.sh DIRECTORY [POD]
# The pod gets no key, and no file comes back from it, because its node may lie. Run this again after any interruption.
set -eu
cd "${1:?usage: sh admin-apply.sh DIRECTORY [POD]}"
[ -e next.toml ] || { echo "$1/next.toml: there is no draft. Make one with quorumcache admin, and sign it." >&2; exit 2; }
kept=cluster-epoch-$(sed -n 's/^epoch = \([0-9]*\).*/\1/p' cluster.toml)

tar -cf - cluster.toml next.toml |
    kubectl --namespace "${NAMESPACE:-quorumcache}" exec --stdin "${2:-node-0}" --container node -- \
        sh -ec 'cd "$(mktemp -d)"; tar -xf -; quorumcache admin apply --cluster .'

# These are the files that `admin apply` leaves.
cp cluster.toml "$kept.toml"
sleep 1  # The note has whole seconds, and must not be too early.
date -u +%Y-%m-%dT%H:%M:%SZ > "$kept.ended"
mv next.toml cluster.toml
