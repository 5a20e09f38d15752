"""Tests every data type with redis-py, on every node with RESP2 and RESP3.

The keys are spread over all three nodes, so every two-key command spans two nodes.
"""

import threading
import time

import pytest
import redis


def pairs(reply):
    """Normalises (member, score) pairs: redis-py returns tuples in RESP2 and lists in RESP3."""
    return [(member, float(score)) for member, score in reply]


def test_hashes(client, cluster):
    for key in cluster.keys("hash"):
        assert client.hset(key, mapping={"name": "ann", "age": 30}) == 2
        assert client.hset(key, "name", "eve") == 0
        assert client.hsetnx(key, "name", "bob") == 0
        assert client.hget(key, "name") == "eve"
        assert client.hgetall(key) == {"name": "eve", "age": "30"}
        assert client.hmget(key, "age", "nothing") == ["30", None]
        assert client.hincrby(key, "age", 5) == 35
        assert client.hincrbyfloat(key, "age", 0.5) == 35.5
        assert client.hkeys(key) == ["name", "age"] and client.hvals(key) == ["eve", "35.5"]
        assert client.hlen(key) == 2 and client.hstrlen(key, "name") == 3
        assert client.hexists(key, "age") is True
        assert client.hrandfield(key) in ("name", "age")
        assert dict(client.hscan_iter(key)) == {"name": "eve", "age": "35.5"}
        assert client.type(key) == "hash"
        assert client.hdel(key, "name", "age", "nothing") == 2
        assert client.exists(key) == 0


def test_a_large_hash(client, cluster):
    fields = {f"field:{n}": f"value {n}" for n in range(3000)}
    for key in cluster.keys("large"):
        assert client.hset(key, mapping=fields) == len(fields)
        assert client.object("ENCODING", key) == "hashtable"
        assert client.hgetall(key) == fields
        assert dict(client.hscan_iter(key, count=100)) == fields
        assert dict(client.hscan_iter(key, match="field:29*")) == {
            field: value for field, value in fields.items() if field.startswith("field:29")
        }
        assert client.hdel(key, *list(fields)[:2999]) == 2999
        assert client.hgetall(key) == {"field:2999": "value 2999"}


def test_lists(client, cluster):
    keys = cluster.keys("list")
    for key, other in zip(keys, keys[1:] + keys[:1]):
        client.delete(key, other)
        assert client.rpush(key, "a", "b", "c") == 3
        assert client.lpush(key, "z") == 4
        assert client.lrange(key, 0, -1) == ["z", "a", "b", "c"]
        assert client.linsert(key, "BEFORE", "b", "ab") == 5
        assert client.lindex(key, 2) == "ab" and client.llen(key) == 5
        assert client.lset(key, 0, "y") is True
        assert client.lpos(key, "c") == 4
        assert client.lrem(key, 1, "ab") == 1
        assert client.rpoplpush(key, other) == "c"
        assert client.lmove(key, other, "LEFT", "RIGHT") == "y"
        assert client.lrange(other, 0, -1) == ["c", "y"]
        assert client.lmpop(2, "nothing", other, direction="LEFT", count=5) == [other, ["c", "y"]]
        assert client.ltrim(key, 0, 0) is True
        assert client.lpop(key) == "a" and client.rpop(key) is None
        assert client.exists(key, other) == 0


def test_sets(client, cluster):
    one, two, three = cluster.keys("set")
    assert client.sadd(one, "a", "b", "c") == 3
    assert client.sadd(two, "b", "c", "d") == 3
    assert client.smembers(one) == {"a", "b", "c"}
    assert client.sismember(one, "a") == 1
    assert client.smismember(one, ["a", "d"]) == [1, 0]
    assert set(client.sinter(one, two)) == {"b", "c"}
    assert set(client.sunion(one, two)) == {"a", "b", "c", "d"}
    assert set(client.sdiff(one, two)) == {"a"}
    assert client.sintercard(2, [one, two]) == 2
    assert client.sunionstore(three, one, two) == 4
    assert client.sinterstore(three, one, two) == 2
    assert client.smembers(three) == {"b", "c"}
    assert client.smove(one, two, "a") == 1
    assert client.scard(one) == 2 and client.scard(two) == 4
    assert set(client.srandmember(two, 10)) == {"a", "b", "c", "d"}
    assert set(client.sscan_iter(two)) == {"a", "b", "c", "d"}
    popped = client.spop(two, 3)
    assert len(popped) == 3 and client.scard(two) == 1
    assert client.srem(one, "b", "c") == 2
    assert client.exists(one) == 0


def test_sorted_sets(client, cluster):
    one, two, three = cluster.keys("sorted")
    assert client.zadd(one, {"a": 1, "b": 2, "c": 3.5}) == 3
    assert client.zadd(one, {"a": 0}, gt=True) == 0
    assert client.zscore(one, "c") == 3.5
    assert client.zincrby(one, 2, "a") == 3
    ranked = pairs(client.zrange(one, 0, -1, withscores=True))
    assert ranked == [("b", 2.0), ("a", 3.0), ("c", 3.5)]
    assert client.zrange(one, 3, 9, byscore=True) == ["a", "c"]
    assert client.zrevrange(one, 0, 0) == ["c"]
    assert client.zrank(one, "c") == 2 and client.zrevrank(one, "c") == 0
    assert client.zcount(one, "(2", "+inf") == 2
    assert client.zadd(two, {"a": 10, "d": 1}) == 2
    assert client.zunionstore(three, [one, two]) == 4
    assert client.zscore(three, "a") == 13
    assert client.zinterstore(three, {one: 2, two: 1}, aggregate="MAX") == 1
    assert pairs(client.zrange(three, 0, -1, withscores=True)) == [("a", 10.0)]
    assert client.zdiff([one, two]) == ["b", "c"]
    assert client.zrangestore(three, one, 0, 1) == 2
    assert pairs(client.zpopmin(three, 1)) == [("b", 2.0)]
    popped = client.zmpop(2, ["nothing", three], max=True)
    assert popped[0] == three and pairs(popped[1]) == [("a", 3.0)]
    assert client.zremrangebyscore(one, "-inf", 3) == 2
    assert client.zrem(one, "c") == 1
    assert client.exists(one, three) == 0


def test_a_large_sorted_set(client, cluster):
    members = {f"member:{n:04}": n % 100 for n in range(3000)}
    order = sorted(members, key=lambda member: (members[member], member))
    for key in cluster.keys("ranking"):
        assert client.zadd(key, members) == len(members)
        assert client.zrange(key, 0, -1) == order
        assert client.zrank(key, order[1234]) == 1234
        assert client.zrange(key, 2000, 2009) == order[2000:2010]
        assert dict(client.zscan_iter(key)) == members
        assert client.zremrangebyrank(key, 0, 2998) == 2999
        assert client.zrange(key, 0, -1) == order[-1:]


def test_streams_and_their_groups(client, cluster):
    for key in cluster.keys("stream"):
        ids = [client.xadd(key, {"n": n}) for n in range(5)]
        assert client.xlen(key) == 5
        assert [id for id, _ in client.xrange(key)] == ids
        assert client.xrevrange(key, count=1) == [(ids[4], {"n": "4"})]
        assert client.xgroup_create(key, "workers", id="0") is True
        read = client.xreadgroup("workers", "ann", {key: ">"}, count=3)
        if isinstance(read, dict):
            read = [[key, read[key][0]]]
        assert [id for id, _ in read[0][1]] == ids[:3]
        assert client.xack(key, "workers", ids[0]) == 1
        pending = client.xpending(key, "workers")
        assert pending["pending"] == 2 and pending["min"] == ids[1]
        claimed = client.xautoclaim(key, "workers", "bob", min_idle_time=0, count=1)
        assert [id for id, _ in claimed[1]] == [ids[1]]
        [row] = client.xpending_range(key, "workers", min="-", max="+", count=9, consumername="bob")
        assert row["message_id"] == ids[1] and row["times_delivered"] == 2
        assert client.xinfo_groups(key)[0]["lag"] == 2
        assert client.xdel(key, ids[4]) == 1
        assert client.xtrim(key, maxlen=1, approximate=False) == 3
        assert client.xinfo_stream(key)["length"] == 1


def test_geo_commands(client, cluster):
    one, two, _ = cluster.keys("places")
    palermo, catania = (13.361389, 38.115556, "Palermo"), (15.087269, 37.502669, "Catania")
    assert client.geoadd(one, palermo + catania) == 2
    assert float(client.geodist(one, "Palermo", "Catania", unit="km")) == 166.2742
    assert client.geohash(one, "Palermo") == ["sqc8b49rny0"]
    near = client.geosearch(one, longitude=15, latitude=37, radius=200, unit="km", sort="ASC")
    assert near == ["Catania", "Palermo"]
    assert client.geosearchstore(two, one, longitude=15, latitude=37, radius=100, unit="km") == 1


def test_hyperloglogs(client, cluster):
    one, two, three = cluster.keys("visitors")
    assert client.pfadd(one, *(f"visitor {n}" for n in range(1000))) == 1
    assert client.pfadd(two, *(f"visitor {n}" for n in range(500, 1500))) == 1
    assert abs(client.pfcount(one) - 1000) < 50
    assert abs(client.pfcount(one, two) - 1500) < 75
    assert client.pfmerge(three, one, two) is True
    assert client.pfcount(three) == client.pfcount(one, two)


def test_sort_over_nodes(client, cluster):
    one, two, _ = cluster.keys("tasks")
    client.rpush(one, 3, 1, 2)
    client.mset({"weight_1": 30, "weight_2": 20, "weight_3": 10})
    client.hset("name_1", "full", "one")
    assert client.sort(one) == ["1", "2", "3"]
    assert client.sort(one, by="weight_*") == ["3", "2", "1"]
    assert client.sort(one, by="weight_*", get=["#", "name_*->full"]) == [
        "3", None, "2", None, "1", "one"
    ]
    assert client.sort(one, store=two, desc=True) == 3
    assert client.lrange(two, 0, -1) == ["3", "2", "1"]


def test_values_move_between_nodes(client, cluster):
    """RENAME, COPY and RESTORE transfer values of any type and size between nodes."""
    makers = {
        "hash": lambda key, n: client.hset(key, mapping={f"f{i}": i for i in range(n)}),
        "list": lambda key, n: client.rpush(key, *range(n)),
        "set": lambda key, n: client.sadd(key, *(f"m{i}" for i in range(n))),
        "zset": lambda key, n: client.zadd(key, {f"m{i}": i for i in range(n)}),
        "stream": lambda key, n: [client.xadd(key, {"n": i}, id=f"{i + 1}-0") for i in range(n)],
    }
    readers = {
        "hash": client.hgetall,
        "list": lambda key: client.lrange(key, 0, -1),
        "set": client.smembers,
        "zset": lambda key: client.zrange(key, 0, -1, withscores=True),
        "stream": client.xrange,
    }
    for kind, make in makers.items():
        for size in (3, 400):
            one, two, three = cluster.keys(f"{kind}:{size}")
            make(one, size)
            value = readers[kind](one)
            assert len(value) == size
            assert client.copy(one, two) is True
            assert client.rename(one, three) is True
            assert client.exists(one) == 0
            assert readers[kind](two) == readers[kind](three) == value
            assert client.type(three) == kind


def test_transactions_over_types_and_nodes(client, cluster):
    one, two, three = cluster.keys("mixed:types")
    with client.pipeline() as pipe:
        pipe.watch(one)
        pipe.multi()
        pipe.hincrby(one, "count", 1).rpush(two, "job").zadd(three, {"job": 5})
        pipe.lpush(one, "of another type").llen(two)
        replies = pipe.execute(raise_on_error=False)
    assert replies[:3] == [1, 1, 1] and replies[4] == 1
    assert "WRONGTYPE" in str(replies[3])
    with client.pipeline() as pipe:
        pipe.watch(two)
        client.rpush(two, "another")
        pipe.multi()
        pipe.lpop(two)
        with pytest.raises(redis.WatchError):
            pipe.execute()
    assert client.llen(two) == 2


def test_the_wrong_type(client, cluster):
    key, other, _ = cluster.keys("wrong")
    client.set(key, "text")
    client.rpush(other, "a")
    for ask in (
        lambda: client.hget(key, "f"),
        lambda: client.rpush(key, "a"),
        lambda: client.sadd(key, "a"),
        lambda: client.zadd(key, {"a": 1}),
        lambda: client.xadd(key, {"a": 1}),
        lambda: client.get(other),
        lambda: client.rpoplpush(other, key),
    ):
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            ask()
    assert client.get(key) == "text" and client.lrange(other, 0, -1) == ["a"]


def test_workers_wait_for_jobs(client, cluster, protocol):
    """Workers on every node block on queues on every node. Each job reaches exactly one."""
    queues = cluster.keys("queue")
    jobs, errors = [], []

    def work(node):
        worker = cluster.connect(node, protocol=protocol, decode_responses=True)
        try:
            while (popped := worker.blpop(queues, timeout=10))[1] != "end":
                jobs.append(popped[1])
        except (redis.RedisError, TypeError) as error:
            errors.append(error)
        worker.close()

    workers = [threading.Thread(target=work, args=(n % 3 + 1,)) for n in range(6)]
    for worker in workers:
        worker.start()
    expected = [f"job {n}" for n in range(60)]
    for n, job in enumerate(expected):
        client.rpush(queues[n % 3], job)
    for n in range(6):
        client.rpush(queues[n % 3], "end")
    for worker in workers:
        worker.join()
    assert errors == [] and sorted(jobs) == sorted(expected)
    assert client.exists(*queues) == 0


def test_blocking_commands_time_out(client, cluster):
    one, two, _ = cluster.keys("nothing:comes")
    for wait in (
        lambda: client.blpop([one, two], timeout=0.05),
        lambda: client.brpoplpush(one, two, timeout=0.05),
        lambda: client.bzpopmin([one, two], timeout=0.05),
    ):
        begun = time.monotonic()
        assert wait() is None
        assert time.monotonic() - begun >= 0.05
