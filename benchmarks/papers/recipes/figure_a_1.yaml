title: Consensus error of GoSGD and PerSyn under random updates of variance 1, which is figure 2.3
source: Thesis, figure A.1, appendix A.3
claim: At rho = 0.01 GoSGD is almost always above PerSyn, at 0.4 between PerSyn's worst and best; its average is above PerSyn's.
like: figure_2_3
