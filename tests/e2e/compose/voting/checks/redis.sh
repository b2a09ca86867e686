#!/bin/sh
[ "$(redis-cli -h redis ping)" = PONG ]
