# Sidekiq with default settings. See test_exactly_once.py.

require "io/wait"
require "json"
require "sidekiq"

ENV["REDIS_URL"] = "redis://#{ENV.fetch("APP_HOST")}:#{JSON.parse(ENV.fetch("APP_PORTS")).first}/0"

def note(event, **fields)
  line = JSON.generate({ event: event, time: Time.now.to_f, **fields })
  File.write(ENV.fetch("APP_JOURNAL"), "#{line}\n", mode: "a")
end

class Work
  include Sidekiq::Worker

  def perform(job)
    note("ran", job: job)
  end
end

def produce
  (0..).each do |number|
    break if $stdin.wait_readable(0.06)

    Work.perform_async(job = "plain-#{number}")
    note("filed", job: job)
  rescue Redis::BaseError => error
    note("error", text: error.inspect)
  end
end

unless Sidekiq.server?
  ARGV == ["worker"] ? exec("sidekiq", "-r", File.expand_path(__FILE__)) : produce
end
