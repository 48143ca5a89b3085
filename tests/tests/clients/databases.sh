# shellcheck shell=bash
# Starts a database in the current directory, with statement logging, and stops it when stdin closes. rotator.rs runs this as:
#
#   databases.sh CLIENTS postgres|postgres-VERSION|mysql|mariadb|redis PORT SECOND_PORT
#   databases.sh CLIENTS KIND PORT PRIMARY_PORT standby [OPTION...]
#
# The clients go to ./bin, and ./ready appears last. The second port has PgBouncer, or another Redis node.
# PgBouncer pools by session, except for the database `by_transaction`. The user `shop` has the password `initial`. In PostgreSQL,
# `dba` has created it. That is an administrator like those of a managed database, who is no superuser.
set -euo pipefail
clients=$1 kind=$2 port=$3 second=$4 mode=${5:-primary}
mkdir bin
PATH=$PWD/bin:$PATH
stop_signal=TERM
trap 'jobs -pr | xargs -r kill "-$stop_signal"; wait' EXIT

# add_program NAME COMMAND...
add_program() {
    printf '#!/bin/bash\nexec %s"$@"\n' "$(printf '%q ' "${@:2}")" >"bin/$1" && chmod +x "bin/$1"
}

retry() {
    until "$@"; do ((SECONDS < 120)) && sleep 0.2 || exit 1; done
}

case $kind/$mode in
    postgres*)
        # PostgreSQL does not run as root. Its user keeps the right to reach these directories.
        unprivileged=() stop_signal=INT
        ((EUID != 0)) || unprivileged=(setpriv --reuid 65534 --securebits +no_setuid_fixup --{inh,ambient}-caps=+dac_override)
        libraries=$(printf %s: "$clients"/postgres/files/{usr/,}lib/*-linux-*)
        for name in initdb postgres pg_basebackup psql pg_dumpall; do
            add_program "$name" env "LD_LIBRARY_PATH=${libraries%:}" "$clients"/postgres/files/usr/lib/postgresql/*/bin/"$name"
        done
        if [[ $kind != postgres ]]; then
            for name in initdb postgres pg_basebackup; do
                add_program "$name" "$clients/$kind/files/bin/$name"
            done
        fi
        add_program admin env PGPASSWORD=admin PGHOST=127.0.0.1 "PGPORT=$port" PGUSER=postgres
        add_program dba env PGPASSWORD=admin PGHOST=127.0.0.1 "PGPORT=$port" PGUSER=dba PGDATABASE=shop
        ;;&
    postgres*/standby)
        admin "${unprivileged[@]}" pg_basebackup --port "$second" --no-sync --checkpoint fast --write-recovery-conf -D data
        "${unprivileged[@]}" postgres -D data -F -h 127.0.0.1 -p "$port" -k '' "${@:6}" &
        retry admin psql -c ''
        ;;
    postgres*/primary)
        echo admin >password
        "${unprivileged[@]}" initdb --no-sync --username postgres --pwfile password --auth scram-sha-256 --encoding UTF8 data
        "${unprivileged[@]}" postgres -D data -F -h 127.0.0.1 -p "$port" -k '' -c log_statement=all &
        retry admin psql -c "CREATE ROLE dba LOGIN CREATEROLE CREATEDB PASSWORD 'admin'; GRANT pg_signal_backend TO dba WITH ADMIN OPTION"
        dba psql postgres -c "CREATE ROLE shop LOGIN PASSWORD 'initial'"
        admin psql -c 'CREATE DATABASE shop OWNER shop' -c "ALTER ROLE shop IN DATABASE shop SET search_path = 'a b', public"
        printf '"%s" "admin"\n' postgres rotator >users
        printf '%s\n' '[databases]' "* = host=127.0.0.1 port=$port" \
            "by_transaction = host=127.0.0.1 port=$port dbname=shop pool_mode=transaction" '[pgbouncer]' stats_users=rotator listen_addr=127.0.0.1 "listen_port=$second" \
            unix_socket_dir= auth_type=scram-sha-256 auth_file=users auth_user=postgres server_idle_timeout=2 >pgbouncer.ini
        "${unprivileged[@]}" "$clients/postgres/bin/pgbouncer" pgbouncer.ini &
        retry admin psql -p "$second" -c ''
        ;;
    mysql/* | mariadb/*)
        options=(--no-defaults "--user=$(id -un)" "--datadir=$PWD/data" --skip-name-resolve)
        if [[ $kind == mysql ]]; then
            programs=$clients/mysql/files/bin admin=CONNECTION_ADMIN table=user
            options+=(--mysqlx=OFF)
            "$programs/mysqld" "${options[@]}" --initialize-insecure
        else
            programs=$clients/databases/bin admin='CONNECTION ADMIN' table=global_priv
            options+=("--basedir=$clients/databases/files/usr" --log-bin-trust-function-creators)
            "$programs/mariadb-install-db" "${options[@]}" --auth-root-authentication-method=normal --skip-test-db
        fi
        add_program mysql "$programs/mysql"
        add_program root env -u MYSQL_PWD -u MYSQL_HOST mysql --no-defaults -S "$PWD/socket" -u root --execute
        "$programs/mysqld" "${options[@]}" --bind-address=127.0.0.1 "--port=$port" "--socket=$PWD/socket" --general-log --log-bin=binlog \
            "--server-id=$port" &
        ;;&
    mysql/standby)
        retry root "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = $second, SOURCE_USER = 'standby',
            SOURCE_PASSWORD = 'admin', GET_SOURCE_PUBLIC_KEY = 1; START REPLICA"
        retry mysql --no-defaults -P "$port" -u rotator --execute 'TABLE performance_schema.users'
        ;;
    mariadb/standby)
        retry root "CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = $second, MASTER_USER = 'standby', MASTER_PASSWORD = 'admin';
            START SLAVE"
        retry mysql --no-defaults -P "$port" -u rotator --execute 'SELECT 1 FROM performance_schema.users'
        ;;
    mysql/primary | mariadb/primary)
        retry root "CREATE USER standby IDENTIFIED BY 'admin'; GRANT REPLICATION SLAVE ON *.* TO standby"
        # The role's name needs quoting.
        root "CREATE DATABASE shop; CREATE ROLE \`sh'o\`\`p\`;
            GRANT ALL ON shop.* TO \`sh'o\`\`p\`; CREATE USER rotator IDENTIFIED BY 'admin'; GRANT SELECT ON mysql.$table TO rotator;
            GRANT CREATE USER, PROCESS, $admin ON *.* TO rotator; GRANT \`sh'o\`\`p\` TO rotator WITH ADMIN OPTION;
            CREATE USER shop IDENTIFIED BY 'initial'; GRANT ALL ON shop.* TO shop; GRANT SELECT ON performance_schema.users TO rotator"
        ;;
    redis/standby)
        cp ../users.acl .
        "$clients/databases/bin/redis-server" --bind 127.0.0.1 --port "$port" --aclfile users.acl --replicaof 127.0.0.1 "$second" &
        retry sh -c "env -u REDISCLI_AUTH redis-cli -p $port ROLE | grep -x connected"
        ;;
    redis/primary)
        add_program redis-cli "$clients/databases/bin/redis-cli"
        printf 'user %s\n' 'rotator on >admin +acl +client|list +client|kill +config|rewrite' 'shop on >initial ~shop:* +@list +select' |
            tee users.acl >"$second.conf"
        echo 'aclfile users.acl' >"$port.conf"
        for node in "$port" "$second"; do
            "$clients/databases/bin/redis-server" "./$node.conf" --bind 127.0.0.1 --port "$node" --repl-diskless-sync-delay 0 &
            retry redis-cli -e -p "$node" PING
        done
        ;;
esac
# A signal during the exit trap would end this script before its database.
trap "" TERM
touch ready
cat >/dev/null
