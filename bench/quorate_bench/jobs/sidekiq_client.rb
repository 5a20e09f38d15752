# The Sidekiq client of `bench/run leader`: sidekiq_client.rb worker|producer PORT
#
# The worker listens on three queues, and only the last has jobs. The producer reads a duration in seconds
# from standard input and enqueues jobs for that long. When all jobs have reported back, it prints their number.

require "sidekiq"

IN_FLIGHT = 50
QUEUES = %w[critical default low].freeze
role, port = ARGV
ENV["REDIS_URL"] = "redis://127.0.0.1:#{port}/0" unless Sidekiq.server?
Sidekiq.logger.level = Logger::WARN

class Report
  include Sidekiq::Worker
  sidekiq_options queue: QUEUES.last

  def perform
    Sidekiq.redis { |redis| redis.lpush("done", 1) }
  end
end

def produce(seconds)
  finish, added, done = Time.now + seconds, 0, 0
  loop do
    while added - done < IN_FLIGHT && Time.now < finish
      Report.perform_async
      added += 1
    end
    return done if done == added

    Sidekiq.redis { |redis| redis.brpop("done", timeout: 60) } or abort("no job has run for 60 s")
    done += 1
  end
end

# The worker's process loads this file again, only for the class of the job.
return if Sidekiq.server?

if role == "worker"
  exec("sidekiq", "-r", File.expand_path(__FILE__), "-c", "10", *QUEUES.flat_map { |queue| ["-q", queue] })
else
  $stdout.sync = true
  $stdin.each_line { |line| puts produce(Float(line)) }
end
