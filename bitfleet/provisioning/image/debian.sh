# Sets up Debian in $root from its packages and caches it in $BASE. Sourced by root.sh.

# Does the work of ca-certificates, which would start thousands of processes.
certificates() {
    cd "$root/usr/share/ca-certificates"
    find * -name '*.crt' | LC_ALL=C sort >"$root/etc/ca-certificates.conf"
    while read -r file; do
        cat "$file" >>"$root/etc/ssl/certs/ca-certificates.crt"
        ln -s "/usr/share/ca-certificates/$file" "$root/etc/ssl/certs/$(basename "$file" .crt).pem"
    done <"$root/etc/ca-certificates.conf"
    inside openssl rehash /etc/ssl/certs
}

# Builds a small initrd in a second. Debian's own takes minutes under emulation; kernel updates build it on the board.
initrd() {
    echo "Making the initrd"
    kernel=$(ls "$root/usr/lib/modules")
    depmod --basedir="$root" "$kernel"
    tree=$(mktemp -d -p "$root/tmp")
    mkdir -p "$tree/bin" "$tree/modules" "$tree/proc" "$tree/sys" "$tree/dev" "$tree/root"
    cp "$root/usr/bin/busybox" "$tree/bin/busybox"
    install -m 755 "$HERE/init" "$tree/init"
    for name in $(grep -v '^#' "$HERE/modules"); do
        modprobe --dirname="$root" --set-version="$kernel" --show-depends "$name"
    done | sed -n 's/^insmod \([^ ]*\).*/\1/p' | awk '!seen[$0]++' >"$tree/all"
    number=100
    while read -r module; do
        number=$((number + 1))
        xz -dc "$module" >"$tree/modules/$number-$(basename "$module" .xz)"
    done <"$tree/all"
    rm "$tree/all"
    young "$tree"
    (cd "$tree" && find . | LC_ALL=C sort | cpio --quiet --reproducible --create --format=newc --owner=0:0) |
        zstd -q -19 >"$root/boot/initrd.img-$kernel"
    inside env DEB_MAINT_PARAMS=configure /etc/kernel/postinst.d/z50-raspi-firmware
}

mkdir -p "$root/usr/bin" "$root/usr/sbin" "$root/usr/lib" "$root/var/lib/dpkg/info"
ln -s usr/bin usr/sbin usr/lib "$root"
: >"$root/var/lib/dpkg/status"
cd "$ARCHIVES"
for package in $(cat "$ESSENTIAL"); do # the scripts of the first packages need a working system
    dpkg-deb -x "$package" "$root"
done
ln -s mawk "$root/usr/bin/awk"
cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
mkdir -p "$root/usr/local/sbin"
open
# shellcheck disable=SC2046
unpack $(cat "$PACKAGES")
rm "$root/usr/bin/awk"
slow="$root/usr/lib/python3.13/py_compile.py $root/var/lib/dpkg/info/ca-certificates.postinst"
for script in $slow; do # their work is done below and in root.sh
    mv "$script" "$script.later"
done
: >"$root/usr/lib/python3.13/py_compile.py"
configure
for script in $slow; do
    mv "$script.later" "$script"
done
certificates
initrd
close
echo "Keeping Debian for the next time"
tar --create --one-file-system --sort=name --directory="$root" --file="$BASE.partial" .
mv "$BASE.partial" "$BASE"
