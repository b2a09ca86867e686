loop() {
    n=0 bad=0
    while true; do
        (exit 7)
        [ $? = 7 ] || bad=$((bad + 1))
        [ "$(echo $n | tr 0-9 a-j | tr a-j 0-9)" = $n ] || bad=$((bad + 1))
        (true &)
        n=$((n + 1))
        [ $((n % 20)) != 0 ] || echo "loop $1 forks $n bad $bad"
    done
}
loop 1 & loop 2 & loop 3 &
loop 4
