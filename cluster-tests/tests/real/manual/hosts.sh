# shellcheck shell=bash
# Sets up the manual's machines inside new network, mount and PID namespaces. The shell itself is the reader's
# computer, and host1 to host3 are network namespaces on a bridge. Needs PROGRAM, and the servers in PATH.

mkdir bin
ln -s "$PROGRAM" bin/ringway
export PATH=$PWD/bin:$PATH:/usr/sbin no_proxy='*'

# The namespaces can't reach a registry, so `npx` runs the prepared server.
cat >bin/npx <<'END'
#!/bin/sh
server=$(command -v "mcp-${2#@modelcontextprotocol/}")
[ "$1" = -y ] && shift 2 && exec node "$server" "$@"
END
chmod +x bin/npx

ip link set lo up
ip link add lan up type bridge
ip address add 10.0.0.100/24 dev lan

# Usage: on HOST COMMAND...
on() {
    local home=$PWD/$1
    XDG_STATE_HOME=$home/state nsenter --net="$home.net" --uts="$home.uts" --wd="$home" "${@:2}"
}

for number in 1 2 3; do
    host=host$number
    mkdir "$host"
    touch "$host.net" "$host.uts"
    unshare --net="$host.net" --uts="$host.uts" hostname "$host"
    on "$host" ip link add eth0 type veth peer name "$host" netns $$
    on "$host" ip address add "10.0.0.$number/24" dev eth0
    on "$host" ip link set eth0 up
    on "$host" ip link set lo up
    ip link set "$host" master lan up
done

# Copies to the folder of the host that the last argument names.
scp() {
    cp "${@%:}"
}
