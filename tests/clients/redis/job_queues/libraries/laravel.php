<?php
// Laravel's producer, or with the argument `work` its worker. ../queues.py describes their protocol.

require 'Illuminate/autoload.php';

class Job
{
    // This job ignores the file `blocked`, because the worker kills a job after 60 s. A backlog forms nevertheless:
    // the worker sleeps for 3 s whenever the queue is empty.
    public function fire($job, $number)
    {
        file_put_contents('done', "$number\n", FILE_APPEND);
        $job->delete();
    }
}

class LoggingHandler extends Illuminate\Foundation\Exceptions\Handler
{
    public function report(Throwable $error)
    {
        fwrite(STDERR, "$error\n");
    }
}

$app = new Illuminate\Foundation\Application(getcwd());
$app->instance('config', new Illuminate\Config\Repository([
    'database' => ['redis' => ['client' => 'phpredis', 'default' => ['url' => getenv('REDIS_URL')]]],
    'queue' => ['default' => 'redis', 'connections' => ['redis' => ['driver' => 'redis', 'queue' => 'default']]],
]));
$app->instance(Illuminate\Contracts\Debug\ExceptionHandler::class, new LoggingHandler($app));
$app->register(Illuminate\Redis\RedisServiceProvider::class);
$app->register(Illuminate\Queue\QueueServiceProvider::class);

if (($argv[1] ?? '') == 'work') {
    exit($app['queue.worker']->daemon('redis', 'default', new Illuminate\Queue\WorkerOptions()));
}
while ($line = fgets(STDIN)) {
    try {
        $app['queue']->push(Job::class, (int) $line);
        echo "accepted\n";
    } catch (Throwable $error) {
        echo 'failed ', get_class($error), ' ', json_encode($error->getMessage()), "\n";
    }
}
