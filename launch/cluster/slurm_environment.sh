{# The variables of every job in the directory $run. #}
set -u
export PYTHONSAFEPATH=1  # folders in the working directory hide no modules

# The nodes sign their messages at the start with this secret, which only its owner can read.
GOSGD_SECRET=$(< "$run/secret")
export GOSGD_SECRET
export GOSGD_CONFIG_SECRETS=$run/config.secrets.json  # for a script's arguments, if they have secrets
