#!/bin/sh
# Installs the package, uses it, upgrades it, removes it and purges it. container.sh runs this script.
set -eu
cd /run/test

say() { echo "== $*"; }
fail() { echo "FAILED: $*"; exit 1; }
on_end() {
    status=$?
    if [ "$status" = 0 ]; then
        say "the package works"
    else
        say "the script ended with $status; the services say:"
        journalctl --no-pager --lines=100 || true
    fi
    # The container ends with this script, and container.sh still prints its output.
    sleep 1
}
trap on_end EXIT
main_pid() { systemctl show --property=MainPID --value "$1"; }
get() { curl --silent --fail --retry 50 --retry-all-errors --retry-delay 1 "$1"; }
key=http://127.0.0.1:8080/kv/greeting

say "install: nothing runs before an administrator wants it"
dpkg --install package.deb < /dev/null
for unit in ringway-announce ringway-kv ringway-proxy; do
    ! systemctl is-active --quiet $unit || fail "$unit was started"
    ! systemctl is-enabled --quiet $unit || fail "$unit was enabled"
done
[ "$(stat --format=%U:%a /var/lib/ringway)" = ringway:750 ] || fail "the owner of /var/lib/ringway"

say "the demo runs for every user"
setpriv --reuid=nobody --regid=nogroup --clear-groups env HOME=/nonexistent \
    ringway demo --nodes 3 --listen 127.0.0.1:9080 --admin-listen 127.0.0.1:9081 &
demo=$!
get http://127.0.0.1:9080/kv/element:Au | grep Gold || fail "the demo's data"
kill $demo
wait $demo

say "the services start with the files of the package"
ringway check /etc/ringway/kv.yaml /etc/ringway/proxy.yaml
systemctl enable --now ringway-kv ringway-proxy
ringway status --wait
curl --silent --show-error --fail --request PUT --data-binary hello $key
[ "$(get $key)" = hello ] || fail "the value"
systemctl status --no-pager --lines=0 ringway-kv ringway-proxy

say "systemctl reload applies a good file and refuses a bad one"
sed -i 's,/kv/{key,/other/{key,' /etc/ringway/proxy.yaml
systemctl reload ringway-proxy
! curl --silent --fail $key || fail "the old route is still there"
cp /etc/ringway/proxy.yaml edited.yaml
echo 'nonsense: true' >> /etc/ringway/proxy.yaml
! systemctl reload ringway-proxy || fail "a bad file was accepted"
systemctl is-active --quiet ringway-proxy || fail "a bad file stopped the proxy"
sed 's,/other/{key,/kv/{key,' edited.yaml > /etc/ringway/proxy.yaml
systemctl reload ringway-proxy ringway-kv
[ "$(get $key)" = hello ] || fail "the value after the reloads"

say "an upgrade restarts nothing, and keeps data and edited files"
echo '# edited' >> /etc/ringway/kv.yaml
before="$(main_pid ringway-kv) $(main_pid ringway-proxy)"
dpkg --install next.deb < /dev/null
[ "$before" = "$(main_pid ringway-kv) $(main_pid ringway-proxy)" ] || fail "a process was restarted"
grep '# edited' /etc/ringway/kv.yaml || fail "an edited file was replaced"
systemctl restart ringway-kv
restarted=$(ringway restart)
[ "${restarted##* }" = "$(main_pid ringway-proxy)" ] || fail "systemd does not follow the new process"
[ "$(get $key)" = hello ] || fail "the value after the upgrade"

say "removal stops the services, and keeps data and settings"
dpkg --remove ringway < /dev/null
! pgrep --exact ringway || fail "a process still runs"
[ -e /etc/ringway/kv.yaml ] && [ -d /var/lib/ringway/kv ] || fail "settings or data are gone"
dpkg --install next.deb < /dev/null
systemctl start ringway-kv ringway-proxy
[ "$(get $key)" = hello ] || fail "the value after a new installation"

say "purge leaves the data of the storage node, and nothing else"
dpkg --purge ringway < /dev/null
[ -d /var/lib/ringway/kv ] || fail "the data is gone"
left=$(find /etc /usr/bin /usr/lib /usr/share /var/log -name '*ringway*')
[ -z "$left" ] || fail "left behind: $left"
rm -r /var/lib/ringway/*
dpkg --install next.deb < /dev/null
dpkg --purge ringway < /dev/null
[ ! -e /var/lib/ringway ] || fail "an empty directory stays"
