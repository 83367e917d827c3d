"""`gosgd run`: load balancing and fault tolerance for users' own scripts, whichever training loop they have.

Each worker installs `patches`, which report the script's events to a `strategy`, and runs the script as `__main__`.
Importing gosgd patches nothing, but a `GossipCallback` or a `JobSampler` does.

In `synchronous` training, the script keeps torch's own DDP, so hooks, unused parameters and sparse gradients behave as
under torchrun. DDP gets a fault-tolerant process group, `StepGroup`, and the ranks exchange their timings at every
step, so that they all choose the same batch split. The script's own collectives go through a `ScriptGroup`, which
caches their results for restarted ranks.

A script can change its state between steps, for example by updating an EMA. A checkpoint therefore records where in the
loop it was saved, and is loaded at the same point. Test changes to recovery with tests/extras/run/exploration.

The package uses these terms:

    board                    a folder in each host's shared memory, through which ranks exchange small files;
                             threads copy it between hosts
    position                 a point in the script's execution that has the same name on all ranks
    generation, predecessor  the restart count of a rank, and its previous process
    roll call, team          the agreement on which ranks are alive, and the resulting process group
    row, owner, helper       a sample, the slow rank that offloads it, and the fast rank that computes it
    experiment               the sample-independence check
    obstacle                 something in the script that rules out load balancing
    plain                    running as under torchrun
"""
