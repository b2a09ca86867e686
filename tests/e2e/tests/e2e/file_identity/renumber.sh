for layer in "$0"/images/layers/*/files; do
    mount -o remount,rw "$layer"; cd "$layer"; cp -a etc new; rm -r etc; mv new etc
    python3 -c 'import os; os.setxattr(".", "trusted.dray.inodes", bytes(8))'
done
