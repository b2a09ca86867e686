#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\nvisit %s\n' "$(redis-cli -h db incr visits)"
