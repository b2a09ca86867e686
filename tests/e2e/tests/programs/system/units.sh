while read number; do
    systemd-run --quiet --wait --unit job-$number logger -t job $number || exit
done
journalctl --sync
echo $(journalctl -t job -o cat | sort -u | wc -l) lines
