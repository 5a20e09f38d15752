<?php
// phpredis, which leaves it to the application to try each Sentinel.

require __DIR__ . "/common.php";

function connect(array $ports): Redis
{
    foreach ($ports as $port) {
        try {
            $sentinel = new RedisSentinel("127.0.0.1", $port, 0.5, null, 0, 0.5);
            if ($master = $sentinel->getMasterAddrByName("mymaster")) {
                $redis = new Redis();
                $redis->connect($master[0], $master[1], 1, null, 0, 2);
                return $redis;
            }
        } catch (RedisException) {
            continue;
        }
    }
    throw new RedisException("no Sentinel knows a master");
}

serve(fn (array $ports) => connect($ports)->incr("phpredis"));
