// go-redis, configured with the Sentinel addresses.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func now() float64 { return float64(time.Now().UnixMicro()) / 1e6 }

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	journal, err := os.OpenFile(os.Getenv("APP_JOURNAL"), os.O_APPEND|os.O_WRONLY, 0)
	check(err)
	var ports []int
	check(json.Unmarshal([]byte(os.Getenv("APP_SENTINELS")), &ports))
	var sentinels []string
	for _, port := range ports {
		sentinels = append(sentinels, fmt.Sprintf("127.0.0.1:%d", port))
	}

	client := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName:      "mymaster",
		SentinelAddrs:   sentinels,
		DialTimeout:     10 * time.Second,
		ReadTimeout:     500 * time.Millisecond,
		MaxRetries:      1,
		MaxRetryBackoff: 100 * time.Millisecond,
	})
	for {
		time.Sleep(100 * time.Millisecond)
		note := map[string]any{"event": "worked", "began": now()}
		if err := client.Incr(context.Background(), "go-redis").Err(); err != nil {
			note["event"], note["text"] = "error", err.Error()
		}
		note["time"] = now()
		check(json.NewEncoder(journal).Encode(note))
	}
}
