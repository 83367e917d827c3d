"""`gosgd run`: load balancing and fault tolerance for users' own scripts, whichever training loop they have.

Each worker installs `patches`, which report the script's events to a `strategy`, and runs the script as `__main__`.
Importing gosgd patches nothing, but using a `GossipCallback` or a `JobSampler` does.

In `synchronous` training, the script keeps torch's own DDP, so hooks, unused parameters and sparse gradients behave as
under torchrun. DDP gets a fault-tolerant process group, `StepGroup`, and the ranks exchange their timings at every
step, so that they all choose the same batch split. The script's own collectives go through a `ScriptGroup`, which
caches their results for restarted ranks.

A restarted script runs again from its first line, and *replays* the steps that the job has already taken. A script can
change its state between steps, for example by updating an EMA. A checkpoint therefore records where in the loop it was
saved, and is loaded at the same point. Test changes to recovery with tests/extras/run/exploration.

Three concepts have no standard name:

    board: a folder in each host's shared memory, through which ranks exchange small files called records. Background
        threads replicate it between hosts.
    position: a point in the script's execution that has the same name on all ranks.
    journal: a rank's log of the losses and other small values that its script has seen. A replay reads them instead of
        recomputing them.
"""
