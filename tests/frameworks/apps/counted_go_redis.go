// go-redis with default settings. See test_exactly_once.py.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/redis/go-redis/v9"
)

type fields = map[string]any

func now() float64 { return float64(time.Now().UnixMicro()) / 1e6 }

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func addresses(variable string) (all []string) {
	var ports []int
	check(json.Unmarshal([]byte(os.Getenv(variable)), &ports))
	for _, port := range ports {
		all = append(all, fmt.Sprintf("%s:%d", os.Getenv("APP_HOST"), port))
	}
	return all
}

func connect() *redis.Client {
	if sentinels := addresses("APP_SENTINELS"); len(sentinels) > 0 {
		return redis.NewFailoverClient(&redis.FailoverOptions{MasterName: "mymaster", SentinelAddrs: sentinels})
	}
	node, err := strconv.Atoi(os.Getenv("APP_NODE"))
	check(err)
	return redis.NewClient(&redis.Options{Addr: addresses("APP_PORTS")[node-1]})
}

func count(name string, step func() (int64, error)) {
	journal, err := os.OpenFile(os.Getenv("APP_JOURNAL"), os.O_APPEND|os.O_WRONLY, 0)
	check(err)
	note := func(event string, note fields) {
		note["event"], note["name"], note["time"] = event, name, now()
		check(json.NewEncoder(journal).Encode(note))
	}
	for last, lastAt := int64(0), now(); ; time.Sleep(time.Millisecond) {
		number, err := step()
		if err != nil && err != redis.Nil {
			note("error", fields{"text": err.Error()})
		}
		if number == 0 {
			continue
		}
		if number != last+1 {
			note("miscounted", fields{"last": last, "number": number})
		}
		if number%20 == 0 || now()-lastAt > 0.03 {
			note("worked", fields{"began": lastAt})
		}
		last, lastAt = number, now()
	}
}

func main() {
	client, ctx, pushed := connect(), context.Background(), 0
	go count("push", func() (int64, error) {
		time.Sleep(2 * time.Millisecond)
		pushed++
		return 0, client.LPush(ctx, "go-redis:list", pushed).Err()
	})
	go count("pop", func() (int64, error) {
		popped, err := client.BRPop(ctx, time.Second, "go-redis:list").Result()
		if err != nil {
			return 0, err
		}
		return strconv.ParseInt(popped[1], 10, 64)
	})
	count("incr", func() (int64, error) { return client.Incr(ctx, "go-redis:count").Result() })
}
