# Expects `now`, `name`, `address` and `mount`.
set -e
date -s @$now
hostnamectl --static set-hostname $name 2>/dev/null || { echo $name >/etc/hostname; hostname $name; }
echo "127.0.0.1 localhost $name" >/etc/hosts
printf '[Match]\nName=eth0\n[Network]\nAddress=%s/24\nLinkLocalAddressing=no\n' $address >/etc/systemd/network/eth0.network
systemctl enable --now systemd-networkd
mkdir -p $mount
echo "/dev/vdb $mount ext4 ro,nofail 0 0" >>/etc/fstab
mount $mount
