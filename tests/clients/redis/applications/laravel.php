<?php
// Laravel on phpredis: the cache, locks, and the queue with Laravel's worker.

require 'Illuminate/autoload.php';

use Illuminate\Support\Facades\{Cache, Facade, Queue};

function expect($actual, $expected)
{
    if ($actual != $expected) {
        throw new Exception('expected ' . json_encode($expected) . ', got ' . json_encode($actual));
    }
}

class Square
{
    public function fire($job, $data)
    {
        Cache::put($data['key'], $data['n'] ** 2, 600);
        $job->delete();
    }
}

$app = new Illuminate\Foundation\Application(getcwd());
$app->instance('config', new Illuminate\Config\Repository([
    'database' => ['redis' => ['client' => 'phpredis', 'default' => ['url' => getenv('REDIS_URL')]]],
    'cache' => ['default' => 'redis', 'stores' => ['redis' => ['driver' => 'redis']]],
    'queue' => ['default' => 'redis', 'connections' => ['redis' => ['driver' => 'redis', 'queue' => 'default']]],
]));
// The worker passes errors to this handler and carries on. Here the first error must end the test.
$app->instance(Illuminate\Contracts\Debug\ExceptionHandler::class, new class ($app)
    extends Illuminate\Foundation\Exceptions\Handler {
    public function report(Throwable $error)
    {
        throw $error;
    }
});
$app->register(Illuminate\Redis\RedisServiceProvider::class);
$app->register(Illuminate\Cache\CacheServiceProvider::class);
$app->register(Illuminate\Queue\QueueServiceProvider::class);
Facade::setFacadeApplication($app);

$numbers = collect(range(1, 30))->keyBy(fn ($n) => getenv('RUN_ID') . ":$n");
expect(Cache::putMany($numbers->all(), 600), true);
expect(Cache::many($numbers->keys()->all()), $numbers->all());
foreach ($numbers as $key => $n) {
    expect([Cache::add($key, 0, 600), Cache::increment($key, 5), Cache::forget($key)], [false, $n + 5, true]);
    [$lock, $rival] = [Cache::lock("lock:$key", 600), Cache::lock("lock:$key", 600)];
    expect([$lock->get(), $rival->get(), $rival->release(), $lock->release()], [true, false, false, true]);
    $data = ['key' => $key, 'n' => $n];
    $n % 10 ? Queue::push(Square::class, $data) : Queue::later(1, Square::class, $data);
}
expect(Queue::size(), 30);
$app['queue.worker']->daemon('redis', 'default', new Illuminate\Queue\WorkerOptions(maxJobs: 30, maxTime: 60));
expect(Cache::many($numbers->keys()->all()), $numbers->map(fn ($n) => $n ** 2)->all());
expect(Queue::size(), 0);
