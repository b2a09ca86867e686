loop() {
    n=0 bad=0
    while true; do
        sum=$(dd if=/dev/urandom bs=64k count=32 2>/dev/null | tee /data/$1 | md5sum)
        sync /data/$1
        [ "$(dd if=/data/$1 bs=64k iflag=direct 2>/dev/null | md5sum)" = "$sum" ] || bad=$((bad + 1))
        n=$((n + 1))
        echo "loop $1 files $n bad $bad"
    done
}
loop 1 &
loop 2
