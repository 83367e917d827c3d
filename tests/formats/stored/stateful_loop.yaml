name: stateful_loop
loop: {name: "stateful_loop:main"}
exchange: {method: persyn, tau: 3}
