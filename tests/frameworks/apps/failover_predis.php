<?php
// Predis, configured with the Sentinel addresses. It sends a connection's first read to a replica, if
// Sentinel lists one.

require "Predis/Autoloader.php";
require __DIR__ . "/common.php";
Predis\Autoloader::register();

serve(function (array $ports) {
    $sentinels = array_map(fn ($port) => "tcp://127.0.0.1:$port?read_write_timeout=0.5", $ports);
    $redis = new Predis\Client($sentinels, [
        "replication" => "sentinel",
        "service" => "mymaster",
        "parameters" => ["read_write_timeout" => 2],
    ]);
    $redis->get("predis");
    $redis->incr("predis");
});
