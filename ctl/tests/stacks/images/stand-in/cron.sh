#!/bin/sh
# Like /cron.sh in the image of Nextcloud: works on files that it shares with the Nextcloud service.
trap 'exit 0' TERM
while :; do
    [ ! -e /var/www/html/config.php ] || echo "ran on $(uname -n)" >/var/www/html/jobs
    sleep 1
done
