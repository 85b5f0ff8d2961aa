// Run a list of transfers in SimGrid, and print when each one starts and ends. driver.py builds this program.
//
// The arguments are SimGrid's own options. Standard input has whitespace-separated numbers:
//
//   the numbers of nodes, links, routes and transfers, and the number of finished transfers to stop at
//   for each link:      its bandwidth in bytes per second, and its latency in seconds
//   for each route:     sender, destination, the number of links, and the index of each link
//   for each transfer:  lane, earliest start in seconds, sender, destination, bytes
//
// The transfers of one lane run one after another, in the order of the input. The first line of output has the
// CPU time of the simulation in seconds. Each further line has the start and end of one transfer, or "inf".

#include <simgrid/s4u.hpp>

#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <ctime>
#include <iostream>
#include <map>

namespace sg = simgrid::s4u;

struct Transfer {
  double earliest_s;
  size_t sender, destination;
  uint64_t bytes;
  double start_s = INFINITY, end_s = INFINITY;
};

int main(int argc, char** argv) {
  sg::Engine engine(&argc, argv);
  size_t node_count, link_count, route_count, transfer_count, remaining;
  std::cin >> node_count >> link_count >> route_count >> transfer_count >> remaining;

  // A full zone looks up each route in a table, which is SimGrid's fastest routing.
  sg::NetZone* zone = sg::create_full_zone("network");
  std::vector<sg::Host*> nodes;
  for (size_t i = 0; i < node_count; i++)
    nodes.push_back(zone->create_host("node" + std::to_string(i), 1.0)->seal());
  std::vector<sg::Link*> links;
  for (size_t i = 0; i < link_count; i++) {
    double bandwidth, latency_s;
    std::cin >> bandwidth >> latency_s;
    links.push_back(zone->create_link("link" + std::to_string(i), bandwidth)->set_latency(latency_s)->seal());
  }
  for (size_t i = 0; i < route_count; i++) {
    size_t sender, destination, length, link;
    std::cin >> sender >> destination >> length;
    std::vector<sg::LinkInRoute> route;
    while (route.size() < length && std::cin >> link)
      route.emplace_back(links.at(link));
    zone->add_route(nodes.at(sender)->get_netpoint(), nodes.at(destination)->get_netpoint(), nullptr, nullptr,
                    route, false);
  }
  zone->seal();

  std::vector<Transfer> transfers(transfer_count);
  std::map<size_t, std::vector<Transfer*>> lanes;
  for (Transfer& transfer : transfers) {
    size_t lane;
    std::cin >> lane >> transfer.earliest_s >> transfer.sender >> transfer.destination >> transfer.bytes;
    lanes[lane].push_back(&transfer);
  }
  if (!std::cin) {
    std::cerr << "the input is incomplete; see the top of driver.cpp for its format\n";
    return 1;
  }

  // The measured time begins once all actors have started, and ends before anything is cleaned up.
  std::clock_t began = 0;
  size_t unstarted = lanes.size();
  auto run_lane = [&](const std::vector<Transfer*>& lane) {
    if (--unstarted == 0)
      began = std::clock();
    for (Transfer* transfer : lane) {
      if (transfer->earliest_s > sg::Engine::get_clock())
        sg::this_actor::sleep_until(transfer->earliest_s);
      transfer->start_s = sg::Engine::get_clock();
      sg::Comm::sendto(nodes[transfer->sender], nodes[transfer->destination], transfer->bytes);
      transfer->end_s = sg::Engine::get_clock();
      if (--remaining == 0) {
        std::printf("%.6f\n", double(std::clock() - began) / CLOCKS_PER_SEC);
        for (const Transfer& each : transfers)
          std::printf("%.17g %.17g\n", each.start_s, each.end_s);
        std::fflush(stdout);
        std::_Exit(0);
      }
    }
  };
  for (const auto& entry : lanes) {
    const std::vector<Transfer*>* lane = &entry.second;
    sg::Actor::create("lane", nodes.at(lane->front()->sender), [&run_lane, lane] { run_lane(*lane); });
  }
  engine.run();
  std::cerr << "the simulation ended before enough transfers had finished\n";
  return 1;
}
