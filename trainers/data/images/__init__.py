"""Image datasets: public benchmarks and local image folders."""
