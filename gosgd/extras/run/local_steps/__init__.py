"""Runs a user's script with local steps: workers exchange weights instead of all-reducing gradients.

`strategy.py` receives the script's events and forwards them to the current `Training`. With load balancing (the mode
`by-speed`), fast ranks steal batches from slow ranks (`shared_epoch.py`), provided that an inspection of the training
loop finds this safe (`loop_source.py`). Before the script evaluates or saves, `meeting.py` loads the consensus, which
is the average of all workers' weights. The global step is the mean of the workers' step counts.
"""
