device=$(findmnt --noheadings --output SOURCE --mountpoint data)
losetup --noheadings --output BACK-FILE "$device" | grep -qx "$PWD/disk"
