"""Replacements for public images, under their names, for machines that cannot reach a registry.

They support the variables, paths, users and programs of the public images that ``examples/`` uses. This WordPress sends
nothing to other hosts, so it does not look for updates.
"""

from __future__ import annotations

from typing import Final

from tests.apps.images import Image

__all__ = ["IMAGES"]

_REDIS: Final = Image(
    "docker.io/library/redis:7",
    ["redis-server"],
    entrypoint="""
        case "$1" in -*) set -- redis-server "$@";; esac
        exec "$@"
    """,
    command=["redis-server"],
    # Like the public image, this one answers clients on other hosts, although it has no password.
    files={"usr/local/bin/redis-server": '#!/bin/sh\nexec /usr/bin/redis-server "$@" --protected-mode no\n'},
    users=["redis"],
)
_PYTHON: Final = Image("docker.io/library/python:3.15-slim", ["python3"], entrypoint='exec "$@"', command=["python3"])

#: The script's last step writes ``mysql_upgrade_info``. If a start was interrupted before that step, the next start
#: creates its files again.
_START_DATABASE: Final = r"""
data=/var/lib/mysql
install -d -o mysql -g mysql /run/mysqld "$data"
quoted() { printf "'%s'" "$(printf %s "$1" | sed "s/[\\\\']/\\\\&/g")"; }
if [ ! -f "$data/mysql_upgrade_info" ]; then
  name=${MARIADB_DATABASE:?} user=$(quoted "${MARIADB_USER:?}") password=$(quoted "${MARIADB_PASSWORD:?}")
  cat >/run/first.sql <<END
FLUSH PRIVILEGES;
CREATE DATABASE \`$name\`;
CREATE USER $user@'%' IDENTIFIED BY $password;
GRANT ALL ON \`$name\`.* TO $user@'%';
END
  find "$data" -mindepth 1 -delete
  mariadb-install-db --user=mysql --skip-test-db --extra-file=/run/first.sql
  rm /run/first.sql
fi
exec "$@" --user=mysql --skip-name-resolve
"""

_DATABASE: Final = Image(
    "docker.io/library/mariadb:10.11",
    ["mariadb-server-core", "mariadb-client-core"],
    entrypoint=_START_DATABASE,
    command=["mariadbd"],
    files={"usr/local/bin/healthcheck.sh": "#!/bin/sh\nexec mariadb --execute 'SELECT 1'\n"},
    users=["mysql"],
)

_START_WORDPRESS: Final = """
cd /var/www/html
if [ ! -e wp-includes/version.php ]; then
  cp -rL /usr/share/wordpress/. .
  cp /etc/wordpress/wp-config.php .
  chown -R www-data:www-data .
fi
ln -sf /usr/lib/apache2/modules/libphp*.so /run/libphp.so
exec "$@"
"""

_CONFIG: Final = """<?php
define('DB_HOST', getenv('WORDPRESS_DB_HOST') ?: 'mysql');
define('DB_USER', getenv('WORDPRESS_DB_USER') ?: 'example username');
define('DB_PASSWORD', getenv('WORDPRESS_DB_PASSWORD') ?: 'example password');
define('DB_NAME', getenv('WORDPRESS_DB_NAME') ?: 'wordpress');
define('DB_CHARSET', 'utf8mb4');
define('DB_COLLATE', '');
define('WP_HTTP_BLOCK_EXTERNAL', true);
$table_prefix = getenv('WORDPRESS_TABLE_PREFIX') ?: 'wp_';
if (!defined('ABSPATH')) define('ABSPATH', __DIR__ . '/');
require_once ABSPATH . 'wp-settings.php';
"""

_MODULES: Final = ("authz_core", "dir", "mime", "mpm_prefork", "rewrite")
_SERVER: Final = (
    "".join(f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n" for name in _MODULES)
    + """
LoadModule php_module /run/libphp.so
PHPINIDir /etc/php
Listen 80
ServerName localhost
User www-data
Group www-data
PidFile /run/apache2.pid
TypesConfig /etc/mime.types
ErrorLog /dev/stderr
LogFormat '%h %t "%r" %>s %B' short
CustomLog /dev/stdout short
DocumentRoot /var/www/html
DirectoryIndex index.php index.html
<Directory /var/www/html>
  AllowOverride All
</Directory>
<FilesMatch [.]php$>
  SetHandler application/x-httpd-php
</FilesMatch>
"""
)
_EXTENSIONS: Final = ("ctype", "fileinfo", "iconv", "mysqlnd", "mysqli", "tokenizer")

_WORDPRESS: Final = Image(
    "docker.io/library/wordpress:6-apache",
    ["wordpress", "wordpress-theme-twentytwentythree", "libapache2-mod-php"],
    entrypoint=_START_WORDPRESS,
    command=["apache2", "-DFOREGROUND", "-f", "/etc/apache2/wordpress.conf"],
    files={
        "etc/apache2/wordpress.conf": _SERVER,
        "etc/php/php.ini": "zend_extension=opcache\n" + "".join(f"extension={name}\n" for name in _EXTENSIONS),
        "etc/ssl/certs/ca-certificates.crt": "",  # WordPress has a link to this file
        "etc/wordpress/wp-config.php": _CONFIG,
    },
)

IMAGES: Final = (_REDIS, _PYTHON, _DATABASE, _WORDPRESS)
