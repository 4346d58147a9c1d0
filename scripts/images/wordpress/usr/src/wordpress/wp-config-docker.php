<?php
// Reads the settings from the variables WORDPRESS_*, at each request. With the ending _FILE, a variable names a file that has the value.
function setting(string $name, string $default): string {
    $file = getenv("WORDPRESS_{$name}_FILE");
    $value = $file ? rtrim(file_get_contents($file), "\r\n") : getenv("WORDPRESS_$name");
    return $value === false ? $default : $value;
}

define('DB_HOST', setting('DB_HOST', 'mysql'));
define('DB_NAME', setting('DB_NAME', 'wordpress'));
define('DB_USER', setting('DB_USER', 'example username'));
define('DB_PASSWORD', setting('DB_PASSWORD', 'example password'));
define('DB_CHARSET', setting('DB_CHARSET', 'utf8'));
define('DB_COLLATE', setting('DB_COLLATE', ''));
$table_prefix = setting('TABLE_PREFIX', 'wp_');

// The entrypoint puts a random text here. If this file is lost, everybody must log in again.
foreach (['AUTH', 'SECURE_AUTH', 'LOGGED_IN', 'NONCE'] as $use) {
    foreach (["{$use}_KEY", "{$use}_SALT"] as $name) {
        define($name, setting($name, sha1($name . 'RANDOM_TEXT')));
    }
}

if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https') {
    $_SERVER['HTTPS'] = 'on';
}

defined('ABSPATH') || define('ABSPATH', __DIR__ . '/');
require_once ABSPATH . 'wp-settings.php';
