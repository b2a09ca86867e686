seq 1 1000000000 \
    | awk '{ print $1, $1 * 2 }' \
    | sed 's/ /:/' \
    | awk -F: 'NF != 2 || $1 != NR || $2 != 2 * NR { bad++ } NR % 20000 == 0 { print "lines", NR, "bad", bad + 0; fflush() }'
