# Sidekiq: jobs, a scheduled job, the worker's heartbeat and the statistics. Sidekiq reads REDIS_URL itself.

require 'sidekiq'
require 'sidekiq/api'

Redis.silence_deprecations = true

class Square
  include Sidekiq::Worker

  def perform(key, number)
    Sidekiq.redis { |redis| redis.set(key, number * number) }
  end
end

def wait_until(what)
  deadline = Time.now + 60
  sleep 0.1 until yield || (Time.now > deadline && raise("#{what}: not within 60 s"))
end

# The worker loads this file too.
if $PROGRAM_NAME == __FILE__
  keys = (0..30).map { |n| "square:#{ENV.fetch('RUN_ID')}:#{n}" }
  processed = Sidekiq::Stats.new.processed
  30.times { |n| Square.perform_async(keys[n], n) }
  Square.perform_in(1, keys[30], 30)
  worker = spawn('sidekiq', '--require', __FILE__)
  begin
    wait_until('all results') { Sidekiq.redis { |redis| redis.mget(keys) } == (0..30).map { |n| (n * n).to_s } }
    wait_until('a heartbeat') { Sidekiq::ProcessSet.new.any? { |process| process['pid'] == worker } }
  ensure
    Process.kill('TERM', worker)
  end
  raise "the worker ended with #{$?}" unless Process.wait2(worker).last.success?

  stats = Sidekiq::Stats.new
  counts = [stats.processed - processed, stats.enqueued, stats.scheduled_size]
  raise "expected [31, 0, 0] processed, enqueued and scheduled jobs, got #{counts}" unless counts == [31, 0, 0]
end
