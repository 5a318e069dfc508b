#!/bin/bash
# Uses each file of a release as a user would, outside the checkout:
#   test.sh FOLDER HELM
# Needs root. The run has its own network, mounts and processes, so that the machine stays as it is.
set -euo pipefail

if [[ $$ != 1 ]]; then
    dir=$(mktemp --directory)
    trap 'rm -rf "$dir"' EXIT
    cp "$1"/* "$dir"
    grep '^curl ' "$(dirname "$0")/../../README.md" > "$dir/demo-requests"
    unshare --net --pid --fork --kill-child --mount-proc \
        env --ignore-environment PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME="$dir" "$0" "$dir" "$2"
    exit
fi

cd "$1"
helm=$2
trap '[[ $? = 0 ]] || tail ./*.log' EXIT

# Checks that a command succeeds, and prints a text.
expect() {
    local output
    if ! output=$("${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then
        echo "\`${*:2}\` must succeed${1:+ with \`$1\`}; its output: $output"
        exit 1
    fi
}

get() {
    curl --silent --show-error --fail --max-time 30 --retry 60 --retry-delay 1 --retry-all-errors "$@"
}

start() {
    "$@" > ringway.log 2>&1 &
    expect '' get http://127.0.0.1:8081/readyz
}

# The process at the admin port.
ringway_pid() {
    ss --listening --tcp --processes 'sport = 8081' | sed --quiet --regexp-extended '2s/.*pid=([0-9]+).*/\1/p'
}

stop() {
    kill "$(ringway_pid)"
    wait $!
}

# Runs the README's demo and a proxy. Takes the name of a file's kind, and the command that runs its program.
main_job() {
    start "${@:2}" demo
    expect Gold get http://127.0.0.1:8080/kv/element:Au
    expect partition sh -ec "$(sed 's/^curl/& --silent --fail/' demo-requests)"
    expect hello get http://127.0.0.1:8080/kv/greeting
    stop
    for name in in-hosts in-dns.shop.test in-dns; do
        start "${@:2}" proxy --to "$name:3000"
        expect 'from the backend' get http://127.0.0.1:8080/
        stop
    done
    echo "ok: the $1 runs the demo, and finds a backend by /etc/hosts, DNS and a search domain"
}

ip link set lo up
printf '127.0.0.1 localhost\n127.0.0.2 in-hosts\n' > hosts
printf 'nameserver 127.0.0.1\nsearch shop.test\n' > resolv.conf
# With this line, lookups fail in a program that tries to load the machine's modules.
echo 'hosts: absent [UNAVAIL=return] files dns' > nsswitch.conf
for file in hosts resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
dnsmasq --conf-file=/dev/null --pid-file --no-resolv --no-hosts --local=/#/ --host-record=in-dns.shop.test,127.0.0.2
echo 'from the backend' > index.html
python3 -m http.server --bind 127.0.0.2 3000 > backend.log 2>&1 &

sha256sum --check --strict SHA256SUMS
expect pkg:cargo/tokio@ python3 -m json.tool ./*.cdx.json
expect 'GNU LESSER GENERAL PUBLIC LICENSE' cat ./*.licences.txt

tar --extract --file ./*.tar.gz
main_job archive ./ringway-*/ringway

dpkg-deb --extract ./*.deb package
main_job package package/usr/bin/ringway

buildah=(buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver vfs)
container=$("${buildah[@]}" from --quiet "oci-archive:$(echo ./*.oci.tar)")
inspect() { "${buildah[@]}" inspect --format "{{$1}}" "$container"; }
mkdir --mode=755 config secret
in_image=("${buildah[@]}" run --isolation chroot --network host --volume "$PWD/config:/etc/ringway"
    --volume "$PWD/secret:/etc/ringway-tls" "$container" -- "$(inspect 'index .OCIv1.Config.Entrypoint 0')")
main_job image "${in_image[@]}"

umask 022
echo "{ backends: { list: { a: 'in-dns:443' } }, upstream: { tls: {} }, routes: [{ key: { target: true } }] }" \
    > config/public.yaml
expect '' "${in_image[@]}" check /etc/ringway/public.yaml
expect '' "${in_image[@]}" man pages
echo 'ok: the image has certificate authorities, and a working directory that its user can write'

"$helm" lint --quiet --strict ./*.tgz
"$helm" template ./*.tgz --set=tls.secretName=shop,dashboard.enabled=true,config.edge.accept_grace=1s \
    --set='config.backends.list.a=in-dns:3000,config.routes[0].key.target=true' > objects.yaml
expect "image: \"$(inspect .FromImage)\"" grep image: objects.yaml
expect '"panels"' cat objects.yaml
python3 -c 'import sys, yaml
for it in yaml.safe_load_all(sys.stdin): print(it.get("data", {}).get("proxy.yaml", ""))' < objects.yaml > config/proxy.yaml
expect '' openssl req -x509 -nodes -subj /CN=shop -addext subjectAltName=IP:127.0.0.1 \
    -newkey rsa:2048 -keyout secret/tls.key -out secret/tls.crt
chmod 644 secret/tls.key
start "${in_image[@]}" proxy /etc/ringway/proxy.yaml
expect 'from the backend' get --cacert secret/tls.crt https://127.0.0.1:8080/
expect '' get http://127.0.0.1:8083/readyz
expect 10001 grep Uid "/proc/$(ringway_pid)/status"
stop
echo "ok: the chart names the image, which serves HTTPS with the chart's file, and not as root"
