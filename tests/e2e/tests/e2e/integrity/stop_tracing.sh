mount -t tracefs none /sys/kernel/tracing
device=$(dirname "$(dirname "$(grep -l "^$1/volumes/" /sys/block/loop*/loop/backing_file)")")
filter=$(grep -l "^dev == $((7 << 20 | $(cut -d: -f2 "$device/dev"))) " /sys/kernel/tracing/instances/dray-volume-*/events/block/block_rq_complete/filter)
for one in $filter; do echo 0 >"${one%/events/*}/tracing_on"; done; test -n "$filter"
