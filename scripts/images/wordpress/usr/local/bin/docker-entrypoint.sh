#!/bin/sh
# Like the official image: fills the working folder with WordPress at the first start, and writes wp-config.php if variables configure it.
set -eu
case $1 in apache2*) ;; *) exec "$@" ;; esac

give_away() { [ "$(id -u)" != 0 ] || chown "$@"; }

if [ ! -e index.php ] && [ ! -e wp-includes/version.php ]; then
    echo "there is no WordPress in $PWD yet; copying it" >&2
    cp -Rn /usr/src/wordpress/. .
    give_away -R www-data:www-data .
fi
if [ ! -s wp-config.php ] && env | grep -q '^WORDPRESS_'; then
    sed "s/RANDOM_TEXT/$(head -c 32 /dev/urandom | sha256sum | cut -c1-64)/" wp-config-docker.php >wp-config.php
    give_away www-data:www-data wp-config.php
fi
exec "$@"
