#!/bin/sh
# Founds the cluster of compose.yaml, once: sh found.sh ADDRESSES OWNER
# The working directory has the volumes admin, gateway and n0 to n3. Each gets only its own secrets.
set -eu
umask 077
[ ! -e admin/founded ] || exit 0

# An interrupted run is done again from its start. That is safe only while no node has used its key.
for name in n0 n1 n2 n3; do
    if [ -e "$name/data" ]; then
        echo "$name has data, but the volume admin has no cluster. Restore that volume, or delete all volumes." >&2
        exit 2
    fi
done
for name in admin gateway n0 n1 n2 n3; do
    rm -rf "$name/keys" "$name/cluster.toml"
done

quorumcache init admin --cluster-id example --addresses "$1"
for name in n0 n1 n2 n3; do
    mkdir "$name/keys"
    cp admin/cluster.toml "$name/"
    mv "admin/keys/node-$name.key" "admin/keys/node-$name.seals" "$name/keys/"
done

mkdir gateway/keys
cp admin/cluster.toml gateway/
cp admin/keys/writer-default.key admin/keys/read-only.key gateway/keys/
openssl rand -hex 16 > gateway/password
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj /CN=gateway \
    -addext subjectAltName=DNS:gateway,DNS:localhost,IP:127.0.0.1 -keyout gateway/tls.key -out gateway/tls.crt

chown -R "$2" admin gateway n0 n1 n2 n3
sync -f admin gateway n0 n1 n2 n3
touch admin/founded
sync admin
