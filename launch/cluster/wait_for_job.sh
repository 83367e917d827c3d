{# Ends its shell unless a job runs at $address. The first node may still be starting. #}
tries=0
while :; do
    state=$({{ interpreter }} -m gosgd status "$address" --json | sed -n 's/^  "state": "\(.*\)",$/\1/p')
    case $state in
        running) break ;;
        ending | finished) exit 0 ;;
    esac
{% if run is defined %}
    if run_is_finished; then exit 0; fi
{% endif %}
    tries=$((tries + 1))
    if [ "$tries" -ge {{ elastic.TRIES }} ]; then
        echo "no job has begun to train at $address" >&2
        exit 1
    fi
    sleep 5
done
