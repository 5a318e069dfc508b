# Sidekiq's job and producer. ../queues.py describes their protocol. Sidekiq reads REDIS_URL itself.

require 'sidekiq'

Redis.silence_deprecations = true

class Job
  include Sidekiq::Worker

  def perform(number)
    sleep 0.1 while File.exist?('blocked')
    File.write('done', "#{number}\n", mode: 'a')
  end
end

# The worker loads this file too.
if $PROGRAM_NAME == __FILE__
  $stdout.sync = true
  $stdin.each_line do |line|
    Job.perform_async(Integer(line))
    puts 'accepted'
  rescue StandardError => e
    puts "failed #{e.class} #{e.message.inspect}"
  end
end
