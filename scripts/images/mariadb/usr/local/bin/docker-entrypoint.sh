#!/bin/sh
# Like the official image: gives the data to the user mysql, becomes that user, and at the first start makes the database and the users
# that the variables MARIADB_* name, and imports the dumps in /docker-entrypoint-initdb.d. A server without a network does that, so port
# 3306 opens only when all is ready.
set -eu
data=/var/lib/mysql
case ${1:--} in -*) set -- mariadbd "$@" ;; esac
[ "$1" = mariadbd ] || exec "$@"

if [ "$(id -u)" = 0 ]; then
    find "$data" /run/mysqld \! -user mysql -exec chown mysql: '{}' +
    exec setpriv --reuid=mysql --regid=mysql --clear-groups -- "$0" "$@"
fi
[ ! -d "$data/mysql" ] || exec "$@"

# setting NAME: the value of MARIADB_NAME, or the text of the file MARIADB_NAME_FILE, escaped for a string in SQL.
setting() {
    if file=$(printenv "MARIADB_$1_FILE"); then cat "$file"; else printenv "MARIADB_$1" || true; fi | sed "s/[\\\\']/\\\\&/g"
}
root_password=$(setting ROOT_PASSWORD) database=$(setting DATABASE) user=$(setting USER) password=$(setting PASSWORD)
if [ -n "${MARIADB_RANDOM_ROOT_PASSWORD-}" ]; then
    root_password=$(head -c 24 /dev/urandom | base64)
    echo "the password of root is $root_password"
elif [ -z "$root_password${MARIADB_ALLOW_EMPTY_ROOT_PASSWORD-}" ]; then
    echo "error: a new database needs MARIADB_ROOT_PASSWORD, MARIADB_RANDOM_ROOT_PASSWORD or MARIADB_ALLOW_EMPTY_ROOT_PASSWORD" >&2
    exit 1
fi

mariadb-install-db --datadir="$data" --auth-root-authentication-method=normal --skip-test-db --skip-name-resolve >/dev/null
"$@" --skip-networking &
server=$!
until mariadb -u root -e 'SELECT 1' >/dev/null 2>&1; do
    kill -0 "$server"
    sleep 0.2
done
{
    echo "DROP USER IF EXISTS root@'127.0.0.1', root@'::1';"
    echo "CREATE USER root@'%'; GRANT ALL ON *.* TO root@'%' WITH GRANT OPTION;"
    printf "ALTER USER root@'%s' IDENTIFIED BY '%s';\n" % "$root_password" localhost "$root_password"
    [ -z "$database" ] || echo "CREATE DATABASE \`$database\`;"
    if [ -n "$user" ] && [ -n "$password" ]; then
        printf "CREATE USER '%s'@'%%' IDENTIFIED BY '%s';\n" "$user" "$password"
        [ -z "$database" ] || echo "GRANT ALL ON \`$database\`.* TO '$user'@'%';"
    fi
    [ -z "$database" ] || echo "USE \`$database\`;"
    for dump in /docker-entrypoint-initdb.d/*.sql; do
        [ ! -e "$dump" ] || cat "$dump"
    done
} | mariadb -u root
kill "$server"
wait "$server"
exec "$@"
