# redis-rb, configured with the Sentinel addresses.

require "json"
require "redis"

def note(event, **fields)
  line = JSON.generate({ event: event, time: Time.now.to_f, **fields })
  File.write(ENV.fetch("APP_JOURNAL"), "#{line}\n", mode: "a")
end

sentinels = JSON.parse(ENV.fetch("APP_SENTINELS")).map { |port| { host: "127.0.0.1", port: port } }
redis = Redis.new(url: "redis://mymaster", sentinels: sentinels, role: :master, timeout: 1)

loop do
  sleep(0.1)
  began = Time.now.to_f
  redis.incr("redis-rb")
  note("worked", began: began)
rescue Redis::BaseError => error
  note("error", text: error.inspect)
end
