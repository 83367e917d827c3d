title: Consensus error of GoSGD relative to PerSyn under other readings of the thesis
source: Thesis, figure 2.3, sections 2.4 and 2.5.1
claim: At rho = 0.4 the two are equivalent on average, and at 0.01 GoSGD is in the range of PerSyn's higher values.
shows: table
measure: consensus_ratio
better: low
across: reading
job: {steps: 50000, reading: {}}
rows:
  algorithms 3 and 4: {}
  a step wakes one random worker: {reading: {random_clock: true}}
  mixing weight of equation 2.11: {reading: {mixing: before_halving}}
  constant mixing weight 1/2: {reading: {mixing: half}}
  error measured before the exchange: {reading: {before_exchange: true}}
  equal traffic: {reading: {rate_factor: 1.75}}  # a ring all-reduce sends 2 (M - 1) / M copies per worker
  distances not squared: {reading: {squared: false}}
  both workers average: {reading: {mixing: symmetric}}
  both average, measured before the exchange: {reading: {mixing: symmetric, before_exchange: true}}
scales:
  smoke: {over: {steps: 200}}
  cpu: {seeds: 3}
  paper: {seeds: 3}
