// Hosts on a star, with a TCP connection for each ordered pair. network.py calls the functions at the end.
//
// Host i has the address 10.0.i.1. Its upload queue serves the connections in turn and drops nothing. The
// queue of the switch toward each host is a plain FIFO queue.
#include <deque>
#include <vector>

#include "ns3/core-module.h"
#include "ns3/internet-module.h"
#include "ns3/point-to-point-module.h"
#include "ns3/traffic-control-helper.h"

using namespace ns3;

namespace {

using Report = void (*)(int sender, int receiver);

struct Stream {
  Ptr<Socket> socket;
  int64_t written = 0;
  int64_t read = 0;
  bool is_leaving = false;
  std::deque<int64_t> message_ends;
};

const uint16_t PORT = 7000;
const int64_t SET_UP_NS = 10'000'000'000;  // The job's time 0. All connections are open by then.

int host_count;
std::vector<Stream> streams;
Report report_left;
Report report_arrived;

Ipv4Address MakeAddress(int host, int last) { return Ipv4Address(10 << 24 | host << 8 | last); }

uint32_t ReadNumber(const uint8_t* bytes, int count) {
  uint32_t number = 0;
  for (int index = 0; index < count; index++) number = number << 8 | bytes[index];
  return number;
}

// A message has left when the packet with its last byte is put on the sender's wire.
void WatchWire(int sender, Ptr<const Packet> packet) {
  const int IP = 2, TCP = IP + 20;  // the offsets of the headers
  uint8_t bytes[TCP + 14];
  packet->CopyData(bytes, sizeof bytes);
  if (ReadNumber(bytes + TCP + 2, 2) != PORT) return;
  int receiver = bytes[IP + 18];
  int64_t payload = packet->GetSize() - TCP - 4 * (bytes[TCP + 12] >> 4);
  int64_t end = ReadNumber(bytes + TCP + 4, 4) - 1 + payload;
  Stream& stream = streams[sender * host_count + receiver];
  if (stream.is_leaving && payload && end >= stream.written) {
    stream.is_leaving = false;
    Simulator::ScheduleNow(report_left, sender, receiver);
  }
}

void Read(int sender, int receiver, Ptr<Socket> socket) {
  Stream& stream = streams[sender * host_count + receiver];
  while (Ptr<Packet> packet = socket->Recv()) stream.read += packet->GetSize();
  while (!stream.message_ends.empty() && stream.read >= stream.message_ends.front()) {
    stream.message_ends.pop_front();
    report_arrived(sender, receiver);
  }
}

void Accept(int receiver, Ptr<Socket> socket, const Address& from) {
  int sender = InetSocketAddress::ConvertFrom(from).GetIpv4().Get() >> 8 & 255;
  socket->SetRecvCallback(MakeBoundCallback(Read, sender, receiver));
}

void ConfigureTcp() {  // like Linux, but with unlimited buffers
  Config::SetDefault("ns3::TcpL4Protocol::SocketType", StringValue("ns3::TcpCubic"));
  Config::SetDefault("ns3::TcpSocket::SegmentSize", UintegerValue(1448));
  Config::SetDefault("ns3::TcpSocket::SndBufSize", UintegerValue(1 << 26));
  Config::SetDefault("ns3::TcpSocket::RcvBufSize", UintegerValue(1 << 26));
  Config::SetDefault("ns3::TcpSocket::DelAckTimeout", StringValue("40ms"));
  Config::SetDefault("ns3::TcpSocketBase::MinRto", StringValue("200ms"));
}

void ConnectHost(int number, Ptr<Node> host, Ptr<Node> hub, double up_bps, double down_bps, int64_t link_ns,
                 double queue_ms) {
  PointToPointHelper link;
  link.SetChannelAttribute("Delay", TimeValue(NanoSeconds(link_ns)));
  link.SetQueue("ns3::DropTailQueue", "MaxSize", StringValue("1p"));
  NetDeviceContainer ends = link.Install(host, hub);
  ends.Get(0)->SetAttribute("DataRate", DataRateValue(uint64_t(up_bps)));
  ends.Get(1)->SetAttribute("DataRate", DataRateValue(uint64_t(down_bps)));

  TrafficControlHelper upload;
  upload.SetRootQueueDisc("ns3::FqCoDelQueueDisc", "Target", StringValue("1000s"), "MaxSize",
                          StringValue("1000000p"));
  upload.Install(ends.Get(0));
  TrafficControlHelper download;
  QueueSize size(BYTES, down_bps / 8000 * queue_ms);
  download.SetRootQueueDisc("ns3::FifoQueueDisc", "MaxSize", QueueSizeValue(size));
  download.Install(ends.Get(1));

  Ipv4AddressHelper(MakeAddress(number, 0), "255.255.255.0").Assign(ends);
  Ipv4StaticRoutingHelper().GetStaticRouting(host->GetObject<Ipv4>())->SetDefaultRoute(MakeAddress(number, 2), 1);
  ends.Get(0)->TraceConnectWithoutContext("PhyTxBegin", MakeBoundCallback(WatchWire, number));

  Ptr<Socket> listener = Socket::CreateSocket(host, TcpSocketFactory::GetTypeId());
  listener->Bind(InetSocketAddress(Ipv4Address::GetAny(), PORT));
  listener->Listen();
  listener->SetAcceptCallback(MakeNullCallback<bool, Ptr<Socket>, const Address&>(),
                              MakeBoundCallback(Accept, number));
}

}  // namespace

extern "C" void run_until(int64_t at_ns) {
  Simulator::Stop(NanoSeconds(SET_UP_NS + at_ns) - Simulator::Now());
  Simulator::Run();
}

extern "C" int post(int sender, int receiver, int size) {
  Stream& stream = streams[sender * host_count + receiver];
  stream.written += size;
  stream.message_ends.push_back(stream.written);
  stream.is_leaving = true;
  return stream.socket->Send(Create<Packet>(size));
}

extern "C" void build(int count, double* up_bps, double* down_bps, int64_t link_ns, double queue_ms,
                      Report left, Report arrived) {
  streams.clear();
  Simulator::Destroy();
  host_count = count;
  report_left = left;
  report_arrived = arrived;
  streams.resize(count * count);
  ConfigureTcp();
  NodeContainer hosts(count);
  NodeContainer hub(1);
  InternetStackHelper stack;
  stack.SetIpv6StackInstall(false);
  stack.SetRoutingHelper(Ipv4StaticRoutingHelper());
  stack.Install(hosts);
  stack.Install(hub);
  for (int number = 0; number < count; number++) {
    ConnectHost(number, hosts.Get(number), hub.Get(0), up_bps[number], down_bps[number], link_ns, queue_ms);
  }
  run_until(1000 - SET_UP_NS);
  for (int sender = 0; sender < count; sender++) {
    for (int receiver = 0; receiver < count; receiver++) {
      if (sender == receiver) continue;
      Ptr<Socket> socket = Socket::CreateSocket(hosts.Get(sender), TcpSocketFactory::GetTypeId());
      socket->Bind();
      socket->Connect(InetSocketAddress(MakeAddress(receiver, 1), PORT));
      streams[sender * count + receiver].socket = socket;
    }
  }
  run_until(0);
}
