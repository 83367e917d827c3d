# Poll instead of blocking in `wait`, which loses the exit code if a trapped signal arrives as the process ends.
wait_for() {
    while kill -0 "$1" 2> /dev/null; do sleep 0.2; done
    wait "$1"
}
