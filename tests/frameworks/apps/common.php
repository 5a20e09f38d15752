<?php
// Helpers for the PHP apps.

function note(string $event, array $fields): void
{
    $line = json_encode(["event" => $event, "time" => microtime(true)] + $fields);
    file_put_contents(getenv("APP_JOURNAL"), "$line\n", FILE_APPEND);
}

// Calls $request with the Sentinel ports ten times a second. Like a web request, each call has its own
// connections.
function serve(callable $request): never
{
    for (;;) {
        usleep(100_000);
        $began = microtime(true);
        try {
            $request(json_decode(getenv("APP_SENTINELS")));
            note("worked", ["began" => $began]);
        } catch (Exception $error) {
            note("error", ["text" => $error->getMessage()]);
        }
    }
}
