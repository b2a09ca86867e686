#!/bin/sh
# Prints NAME(answer answer ...), with "-" for whoever gives no answer.

call() {
    rest=${1#*:}
    host=${rest##*[/@]}
    case $1 in
    http:*) wget -qO- "$1" ;;
    redis:*) printf 'PING\r\nQUIT\r\n' | nc "$host" 6379 | grep -o PONG ;;
    # PostgreSQL's protocol: log in, ask, leave.
    postgres:*) printf '\0\0\0\027\0\3\0\0user\0postgres\0\0Q\0\0\0\025select version()\0X\0\0\0\4' | nc "$host" 5432 | strings | grep -o PostgreSQL ;;
    file:*) cat "$rest" ;;
    write:*) touch "$rest" && echo written ;;
    env:*) printenv "$rest" ;;
    esac 2>/dev/null || echo -
}

printenv() { eval "echo \"\${$1:--}\""; }

answers=$(for address in $CALLS; do call "$address"; echo; done | xargs)
printf 'Content-Type: text/plain\r\n\r\n%s\n' "$NAME${CALLS:+($answers)}"
