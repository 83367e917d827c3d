title: Consensus error of GoSGD and PerSyn under random updates of variance 4
source: Thesis, figure A.2, appendix A.3
claim: At rho = 0.01 GoSGD is almost always above PerSyn, at 0.4 between PerSyn's worst and best; its average is above PerSyn's.
like: figure_2_3
job: {variance: 4.0}
