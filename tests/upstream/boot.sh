#!/bin/bash
# Process 1 of a test machine: boot.sh NAME FOLDER COMMAND...
#
# It starts in new namespaces, except for control groups. The machine sees the host's files through an overlay, so tests
# can write anywhere. FOLDER/files are added to them. Only /dev and the parent of FOLDER are shared with the host.
# MACHINE_GROUPS has a line "HIERARCHY GROUP" for each of the machine's control groups, and MACHINE_PROGRAMS has a line
# for each folder that COMMAND needs.
set -eu
name=$1 folder=$2 root=$2/layers/root
shift 2
hostname "$name"
mount --mkdir -t tmpfs tmpfs "$folder/layers"
cd "$folder/layers"
mkdir upper work
mount --mkdir -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work "$root"
for own in /tmp /var/lib /var/log; do
    mkdir -p "$folder$own"
    mount --bind "$folder$own" "$root$own"
done
chmod 1777 "$root/tmp"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
mount --rbind /dev "$root/dev"
mount -t tmpfs tmpfs "$root/dev/shm"
rm -rf "$root"/etc/{cni,containerd,kubernetes,quarterdeck}  # the host's own settings, in the overlay
cp --recursive --remove-destination "$folder/files/." "$root"
while read -r programs; do mount --mkdir --bind -o ro "$programs" "$root$programs"; done <<<"$MACHINE_PROGRAMS"
mount --mkdir --bind "${folder%/*}" "$root${folder%/*}"

mount -t tmpfs tmpfs "$root/sys/fs/cgroup"
find /sys/fs/cgroup -maxdepth 1 -type l -exec cp -P {} "$root/sys/fs/cgroup" \;
while read -r hierarchy group; do
    echo 0 >"$group/cgroup.procs"
    mount --mkdir --bind "$group" "$root$hierarchy"
done <<<"$MACHINE_GROUPS"

cd "$root"
pivot_root . mnt
cd /
umount --lazy /mnt
# A kubelet sets these parameters, and no namespace has its own copy of them.
[ ! -e /etc/kubernetes ] || for key in vm/{overcommit_memory,panic_on_oom} kernel/{panic{,_on_oops},keys/root_max{keys,bytes}}; do
    cat "/proc/sys/$key" >"/run/${key##*/}"
    mount --bind "/run/${key##*/}" "/proc/sys/$key"
done
mount --make-rshared /
# The shell stays, and collects the processes whose parents have ended. A kubelet waits until `qd join` has taken its name.
exec unshare --cgroup bash -c '
    [ ! -e /etc/containerd/config.toml ] || containerd >/var/log/containerd.log 2>&1 &
    [ ! -e /etc/kubernetes ] || until [ -e "$0/machine.json" ] && kubelet --config=/etc/kubernetes/kubelet.json \
        --kubeconfig=/run/kubelet.conf --bootstrap-kubeconfig=/etc/kubernetes/bootstrap.conf
    do sleep 1; done >/var/log/kubelet.log 2>&1 &
    "$@"; exit' "${folder%/*}/$name" "$@"
