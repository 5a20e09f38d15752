# Sidekiq with its default basic fetch, which pops jobs with BRPOP.

require "json"
require "sidekiq"

NODE = Integer(ENV.fetch("APP_NODE"))
PORT = JSON.parse(ENV.fetch("APP_PORTS")).fetch(NODE - 1)

# Appends a line in one write, so that the lines of several processes do not mix.
def note(event, **fields)
  line = JSON.generate({ event: event, time: Time.now.to_f, node: NODE, **fields })
  File.write(ENV.fetch("APP_JOURNAL"), "#{line}\n", mode: "a")
end

# After a timeout, redis-rb resends the command, which can repeat a push or lose a popped job.
redis = { url: "redis://127.0.0.1:#{PORT}/#{ENV.fetch("APP_DB", 0)}", network_timeout: 60 }

class Work
  include Sidekiq::Worker

  # A "hold" job occupies its worker until the test creates a file with the job's name.
  def perform(job)
    if job.start_with?("hold")
      note("held", job: job)
      sleep(0.05) until File.exist?(job)
    end
    note("ran", job: job)
  end
end

# Executes the test's commands, each a queue and a job. A job that fails to enqueue is not retried.
def produce
  $stdin.each_line do |line|
    queue, job = line.split
    due = Time.now.to_f + 1 if job.start_with?("delayed")
    setter = Work.set(queue: queue)
    due ? setter.perform_at(due, job) : setter.perform_async(job)
    note("filed", job: job, due: due)
  rescue Redis::BaseError => error
    note("error", job: job, text: error.inspect)
  end
end

if Sidekiq.server?
  Sidekiq.configure_server { |config| config.redis = redis }
  Sidekiq.options[:poll_interval_average] = 0.5
elsif ARGV == ["worker"]
  exec("sidekiq", "-r", File.expand_path(__FILE__), "-c", "1", "-q", "critical", "-q", "default")
else
  Sidekiq.configure_client { |config| config.redis = redis }
  produce
end
