# Kubernetes hosts made of namespaces, for `node` and `cluster`.
#
# A host has its own processes, network, /etc, /usr, /var, /opt and /run. The rest of the machine's
# disk is read-only there, except for $state. Its disk and logs are in `host_dir NAME`.
#
# A host does not enforce memory and CPU limits, and has no ClusterIP services (no kube-proxy), DNS,
# crictl or systemd. It needs root and the downloads of scripts/kube-packages and
# scripts/etcd-versions.
#
# The script that sources this file defines `host_dir NAME` and the verb `boot NAME`, which runs as
# PID 1 of the new namespaces.
# shellcheck shell=bash
set -euo pipefail
self=$(readlink -f "$0")
here=${self%/*}
root=${here%/tests/kube}
state=$root/.cache/kube/${self##*/}
packages=$(echo "$root"/.cache/kube/*.*.*)
version=${packages##*/}
# The minor version that this kubeadm installs.
etcd=$(find -L "$root/.cache/etcd" -maxdepth 1 -name '3.6.*' | sort -V | tail -n 1)
# The name depends on the checkout, so that several checkouts can run hosts at once.
cgroups=$(findmnt -nro TARGET -t cgroup2 | head -n 1)/etcdr-${self##*/}
cgroups+=-$(sha256sum <<<"$root" | head -c 12)

# The hosts must not inherit the developer's proxies or cloud credentials.
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY "${!AWS_@}"

die() {
    echo "$*" >&2
    exit 1
}

host_pid() { cat "$(host_dir "$1")/pid"; }
is_on() { [ -e "$(host_dir "$1")/pid" ] && grep -qsF "$self" "/proc/$(host_pid "$1")/cmdline"; }

# Writes $state/bin/etcdr and its image.
pack_etcdr() {
    mkdir -p "$state/bin"
    # Without symbols, a debug build is half as large.
    strip -o "$state/bin/etcdr" "${ETCDR:?is the binary of etcdr}"
    "$here/pack-images" "$state/etcdr.tar" "registry.example/etcdr:0.2.0=$state/bin/etcdr"
}

# Writes all other images: pack_kubernetes ETCD_PROGRAM…
pack_kubernetes() {
    local component IFS=, images=()
    for component in kube-apiserver kube-controller-manager kube-scheduler; do
        images+=("registry.k8s.io/$component:v$version=$packages/bin/$component")
    done
    "$here/pack-images" "$state/images.tar" "${images[@]}" \
        "registry.k8s.io/pause:3.10.1=$packages/bin/busybox" \
        "registry.k8s.io/etcd:local=$*" \
        "registry.example/busybox:1=$packages/bin/busybox"
}

# Prints the KubeletConfiguration: kubelet_config DNS_ADDRESS
kubelet_config() {
    cat <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [$1]
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
evictionHard: {nodefs.available: 1%, imagefs.available: 1%, memory.available: 100Mi}
imageGCHighThresholdPercent: 100
END
}

# Boots the named hosts in parallel and waits until they are ready.
power_on() {
    local name dir deadline=$((SECONDS + 300))
    local -A launchers
    for name in "$@"; do
        if is_on "$name"; then die "$name is already on"; fi
        dir=$(host_dir "$name")
        mkdir -p "$dir" "$cgroups/$name"
        rm -f "$dir/ready"
        (
            echo "$BASHPID" >"$cgroups/$name/cgroup.procs"
            exec setsid unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child \
                "$self" boot "$name"
        ) </dev/null >>"$dir/node.log" 2>&1 &
        launchers[$name]=$!
    done
    for name in "$@"; do
        dir=$(host_dir "$name")
        until [ -e "$dir/ready" ]; do
            if [ $SECONDS -gt $deadline ] || ! kill -0 "${launchers[$name]}" 2>/dev/null; then
                tail -n 5 "$dir/node.log" >&2
                die "$name did not start: read $dir/*.log, then run $0 down"
            fi
            sleep 0.2
        done
    done
}

# Kills every process of the named hosts. Their disks and the page cache are kept.
power_off() {
    local name dir pid pids=()
    for name in "$@"; do
        if is_on "$name"; then pids+=("$(host_pid "$name")"); fi
    done
    # Killing PID 1 ends its namespace's processes, and with them the mounts and the network.
    for pid in "${pids[@]}"; do kill -9 "$pid"; done
    for pid in "${pids[@]}"; do
        while [ -e "/proc/$pid" ]; do sleep 0.1; done
    done
    for name in "$@"; do
        for _ in $(seq 50); do
            [ -e "$cgroups/$name" ] || break
            find "$cgroups/$name" -depth -type d -exec rmdir {} + 2>/dev/null || sleep 0.1
        done
        dir=$(host_dir "$name")
        rm -f "$dir/pid" "$dir/ready"
    done
}

# Powers the named hosts off and removes everything except their logs.
remove_hosts() {
    local name
    power_off "$@"
    for name in "$@"; do rm -rf "$(host_dir "$name")/disk"; done
    rm -rf "${state:?}"/{bin,images.tar,etcdr.tar}
    [ ! -e "$cgroups" ] || rmdir "$cgroups"
}

# Replaces this process with a command on a host: enter NAME [VARIABLE=VALUE…] COMMAND…
enter() {
    [ -e "$(host_dir "$1")/ready" ] || die "$1 is not running"
    exec nsenter --target "$(host_pid "$1")" --mount --net --pid --uts --ipc --cgroup -- \
        env -C "$PWD" PATH="$packages/bin:$etcd:$PATH" HOME=/run/home TMPDIR=/run/tmp \
        KUBECONFIG=/etc/kubernetes/admin.conf "${@:2}"
}

# The functions below run in PID 1 of a host, between begin_boot and finish_boot.

begin_boot() {
    local pid
    dir=$(host_dir "$1")
    read -r pid _ </proc/self/stat # /proc is still the machine's, and so is this PID.
    echo "$pid" >"$dir/pid"
    ip link set lo up
}

finish_boot() {
    touch "$dir/ready"
    while :; do sleep 3600 & wait $!; done
}

# Needs the interface eth0: start_host NAME ADDRESS POD_SUBNET
start_host() {
    hostname "$1"
    ip link set eth0 up
    ip address add "$2/24" dev eth0
    ip route add default via 10.99.0.1 dev eth0
    echo 1 >/proc/sys/net/ipv4/ip_forward

    mount_disk
    printf '127.0.0.1 localhost\n%s %s\n' "$2" "$1" >/etc/hosts
    echo "nameserver 127.0.0.1" >/etc/resolv.conf
    install "$here"/{systemctl,journalctl} /usr/local/bin/
    ln -s "$dir/kubelet.log" /run/kubelet.log

    export PATH="$packages/bin:$PATH" HOME=/run/home TMPDIR=/run/tmp
    start_containerd "$3"
    supervise_kubelet "$2" >>"$dir/kubelet.log" 2>&1 &
}

mount_disk() {
    local top pair
    mount --make-rprivate /
    mount --bind "$state" "$state"
    for top in etc var usr; do
        mkdir -p "$dir/disk/$top" "$dir/disk/.$top"
        mount -t overlay overlay \
            -o "lowerdir=/$top,upperdir=$dir/disk/$top,workdir=$dir/disk/.$top" "/$top"
    done
    # etcd, images and volumes need a file system that is not an overlay.
    for top in var/lib opt; do
        mkdir -p "$dir/disk/plain/$top"
        mount --bind "$dir/disk/plain/$top" "/$top"
    done
    umount -R /sys
    mount -t sysfs sysfs /sys
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount -t proc proc /proc
    mount -t tmpfs tmpfs /run
    mount -o remount,bind,ro /
    mkdir -p /run/home /run/tmp /run/sysctl
    # The kubelet would set these for the whole machine, so it is shown files with its values.
    for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${pair#*=}" >"/run/sysctl/${pair//\//.}"
        mount --bind "/run/sysctl/${pair//\//.}" "/proc/sys/${pair%=*}"
    done
    # As under systemd, mounts propagate to containers that ask for it. None reaches the machine.
    mount --make-rshared /
}

start_containerd() {
    local archive
    mkdir -p /etc/cni/net.d /etc/containerd
    cat >/etc/cni/net.d/node.conflist <<END
{"cniVersion": "0.4.0", "name": "node", "plugins": [{
  "type": "bridge", "bridge": "cni0", "isGateway": true,
  "ipam": {"type": "host-local", "ranges": [[{"subnet": "$1"}]],
    "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    # Lowering oom_score_adj needs CAP_SYS_RESOURCE, which the machine may lack.
    cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "registry.k8s.io/pause:3.10.1"
  disable_cgroup = true
  disable_apparmor = true
  restrict_oom_score_adj = true
  cni = { bin_dir = "$packages/cni", conf_dir = "/etc/cni/net.d" }
END
    containerd >>"$dir/containerd.log" 2>&1 &
    until ctr version >/dev/null 2>&1; do sleep 0.1; done
    for archive in images.tar etcdr.tar; do
        if [ "$state/$archive" -nt "$dir/disk/$archive.imported" ]; then
            ctr -n k8s.io images import "$state/$archive"
            touch "$dir/disk/$archive.imported"
        fi
    done
}

# Acts as the kubelet's systemd unit: restarts the kubelet unless `systemctl stop` was run.
supervise_kubelet() {
    local flags
    set +e
    while sleep 0.5; do
        if [ -e /run/kubelet.stopped ] || [ ! -s /var/lib/kubelet/config.yaml ]; then continue; fi
        read -ra flags < <(sed -n 's/^KUBELET_KUBEADM_ARGS="\(.*\)"$/\1/p' \
            /var/lib/kubelet/kubeadm-flags.env)
        kubelet --kubeconfig=/etc/kubernetes/kubelet.conf --node-ip="$1" \
            --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
            --config=/var/lib/kubelet/config.yaml "${flags[@]}" &
        echo $! >/run/kubelet.pid
        wait $!
        rm /run/kubelet.pid
    done
}
